"""The programs of the container image (tools/image), which adapt `zs3 server` to a container."""
