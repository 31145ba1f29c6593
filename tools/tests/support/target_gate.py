"""An extension that lets a test reject and watch the requests of a server from zs3.start()."""

import zs3

zs3.API.methods["set_gate"] = lambda service, gate: service.settings.options.update(gate=gate)


@zs3.step(zs3.RECEIVED, first=True)
def ask_gate(service, request):
    """The gate gets each request before it is served, and can raise S3Error."""
    if gate := service.settings.options.get("gate"):
        gate(request)
