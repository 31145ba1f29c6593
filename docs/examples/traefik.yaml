# Traefik in front of zs3. Both settings affect all services on the entry point.
# Traefik also capitalizes the names of metadata in responses.
# Start zs3 with Traefik's address in --trusted-proxy, so that bucket policies believe its headers.
entryPoints:
  websecure:
    address: ":443"
    transport:
      respondingTimeouts:
        readTimeout: 0s  # otherwise, every upload is cut off after a minute
    http:
      sanitizePath: false  # otherwise, object keys such as a//b fail with SignatureDoesNotMatch
