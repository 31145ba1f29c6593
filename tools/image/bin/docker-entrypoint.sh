#!/bin/bash
# Choose the program for a container's arguments, which were written for zs3, MinIO, Bitnami or mc.

# Process 1 ignores signals until it has installed a handler, so let tini be that process.
(($$ == 1)) && exec tini -- "$0" "$@"

# Kubernetes probes a pod's own address. "::" can't be the default, because some kernels lack IPv6.
[[ $POD_IPS == *:* && $ZS3_HOST == 0.0.0.0 ]] && export ZS3_HOST=::

MC_COMMANDS=" admin alias anonymous batch cat config cors cp diff du encrypt event find get head ilm
 legalhold ls mb mirror mv od ping pipe policy put quota rb ready replicate retention rm share sql
 stat tag tree undo version watch "

is_mc_command() { [[ $MC_COMMANDS == *[[:space:]]"$1"[[:space:]]* ]]; }

case ${1%%=*} in
"" | server | gateway)
    exec minio "$@"
    ;;
-C | -S | -q | --address | --anonymous | --certs-dir | --compat | --config-dir | --debug | \
    --insecure | --json | --no-color | --quiet) # MinIO and mc accept these before their command
    for word; do
        [[ $word == server ]] && exec minio "$@"
        is_mc_command "$word" && exec mc "$@"
    done
    ;;
*)
    is_mc_command "$1" && exec mc "$@"
    type -P -- "$1" >/dev/null && exec "$@"
    ;;
esac
exec zs3 "$@"
