"""Rejects a parameter of one version of ListObjects in a request of the other version."""

from zs3 import Request, Service, invalid, when

# A parameter of one version of ListObjects -> the other version, which rejects it, and S3's
# message.
FOREIGN_PARAMETERS = {
    "marker": ("ListObjectsV2", "Marker unsupported with REST.GET.BUCKET in list-type=2"),
    "continuation-token": (
        "ListObjects",
        "continuation-token only supported in REST.GET.BUCKET with list-type=2",
    ),
    "start-after": ("ListObjects", "startAfter only supported in REST.GET.BUCKET with list-type=2"),
}


@when(lambda t: t.method == "GET" and bool(t.parameters & FOREIGN_PARAMETERS.keys()))
def refuse_parameters(service: Service, request: Request) -> None:
    """Raise InvalidArgument for a parameter that belongs to the other version of ListObjects."""
    for name, (operation, message) in FOREIGN_PARAMETERS.items():
        if name in request.query and request.operation == operation:
            raise invalid(name, None, message)
