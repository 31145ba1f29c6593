"""Send a body in each of the encodings that S3 accepts."""

from collections.abc import Mapping

from support.checksums import checksum, md5_base64, sha256_hex
from support.client import Answer, Client, head_bytes, http_chunked
from support.signatures import Signer, key_path

CHUNK_SIGNED = "STREAMING-AWS4-HMAC-SHA256-PAYLOAD"
TRAILER_SIGNED = "STREAMING-AWS4-HMAC-SHA256-PAYLOAD-TRAILER"
TRAILER_UNSIGNED = "STREAMING-UNSIGNED-PAYLOAD-TRAILER"


def aws_chunked(
    mode: str, signer: Signer, pieces: list[bytes], trailer: str, wrong: str = ""
) -> bytes:
    """Encode a body as aws-chunked.

    `trailer` is "name:value" or empty. `wrong` names a mistake to build in."""
    out = []
    for number, data in enumerate([*pieces, b""]):
        piece, where = data, f"chunk {number}" if data else "the last chunk"
        extension = b""
        if mode != TRAILER_UNSIGNED:
            right = signer.chunk(piece)
            extension = (
                b";chunk-signature="
                + (spoiled(right) if wrong == f"signature of {where}" else right).encode()
            )
        if wrong == f"no signature of {where}":
            extension = b""
        if wrong == f"a flipped bit in {where}":
            piece = bytes([piece[0] ^ 1]) + piece[1:]
        size = b"%x" % len(piece)
        if wrong == f"size of {where}":
            size = b"-1"
        out.append(size + extension + b"\r\n" + piece + (b"\r\n" if piece else b""))
    if wrong == "chunks swapped":
        out[0], out[1] = out[1], out[0]
    if wrong == "no last chunk":
        del out[-1]
    if trailer:
        out.append(trailer.encode() + b"\r\n")
        if mode == TRAILER_SIGNED and wrong != "no trailer signature":
            right = signer.trailer(trailer + "\n")
            signature = spoiled(right) if wrong == "trailer signature" else right
            out.append(f"x-amz-trailer-signature:{signature}\r\n".encode())
    return b"".join(out) + b"\r\n"


def spoiled(signature: str) -> str:
    return ("1" if signature[0] == "0" else "0") + signature[1:]


def upload(
    s3: Client, key: str, data: bytes, mode: str, *, algorithm: str = "", wrong: str = "",
    framing: str = "length",
    query: str = "", headers: Mapping[str, str] | None = None, chunk: int = 1000,
) -> Answer:  # fmt: skip
    """Send PutObject with `mode` as x-amz-content-sha256; "hash" stands for the body's real hash.

    `algorithm` adds a checksum in a header or trailer. `wrong` names a mistake to build in."""
    given = {name.lower(): value for name, value in (headers or {}).items()}
    streamed, trailing = mode.startswith("STREAMING"), mode.endswith("TRAILER")
    signer = Signer(s3.credential)
    trailer = ""
    if algorithm:
        value = checksum(algorithm, data + b"!" if wrong == "checksum" else data)
        value = "malformed!" if wrong == "form of the checksum" else value
        name = f"x-amz-checksum-{algorithm.lower()}"
        if trailing:
            given["x-amz-trailer"] = name
            trailer = f"{name}:{value}"
        else:
            given[name] = value
    if wrong == "no trailer":
        trailer = ""
    if wrong == "another trailer":
        trailer = "x-amz-checksum-sha1:" + checksum("SHA1", data)
    if wrong == "content-md5":
        given["content-md5"] = md5_base64(data + b"!")
    if wrong == "form of the content-md5":
        given["content-md5"] = "bm90IDE2IGJ5dGVz"
    if streamed:
        off = {"decoded length too large": 1, "decoded length too small": -1}.get(wrong, 0)
        given["x-amz-decoded-content-length"] = str(len(data) + off)
        if given.setdefault("content-encoding", "aws-chunked") == "":
            del given["content-encoding"]
    payload = (
        sha256_hex(data + b"!" if wrong == "payload hash" else data) if mode == "hash" else mode
    )
    path = key_path(s3.bucket, key)
    signed = s3.signed_head("PUT", path, query, given, payload, signer)
    body = data
    if streamed:
        pieces = [data[at : at + chunk] for at in range(0, len(data), chunk)]
        body = aws_chunked(mode, signer, pieces, trailer, wrong)
    if framing == "length":
        signed["content-length"] = str(len(body))
    else:
        signed["transfer-encoding"] = "chunked"
        body = http_chunked(body, 700)
    target = f"{path}?{query}" if query else path
    return s3.exchange("PUT", head_bytes("PUT", target, signed) + body)
