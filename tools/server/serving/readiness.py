"""What a health check asks of the full server besides its disk: its buckets, and its cluster."""

from zs3 import LIVENESS_PATH, READINESS_PATHS, Request, S3Error, Service, is_anonymous_read, when

from ..storage.nodes import node_of


def check_ready(service: Service, with_quorum: bool = True) -> None:
    """Raise an S3Error with the reason if this server cannot serve requests. May raise OSError."""
    service.settings.guard()
    if with_quorum and (reason := node_of(service.store).unready_reason()):
        raise S3Error("ServiceUnavailable", reason)
    if not service.ready:
        raise S3Error("SlowDown", "The server is still creating the buckets given with --bucket.")


@when(is_anonymous_read)
def check_readiness(service: Service, request: Request) -> None:
    """Fail a health check, unless it asks only for liveness. Only some paths depend on peers."""
    if request.path not in request.settings.api.health_paths or request.path == LIVENESS_PATH:
        return
    check_ready(service, with_quorum=request.path in READINESS_PATHS)
    node = node_of(service.store)
    options = request.query if request.path in READINESS_PATHS else {}
    if options.get("replicated") == "true" and (reason := node.unreplicated_reason()):
        raise S3Error("ServiceUnavailable", reason)
    if options.get("maintenance") == "true" and (reason := node.maintenance_reason()):
        raise S3Error("PreconditionFailed", reason)
