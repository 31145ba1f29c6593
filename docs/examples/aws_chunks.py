"""How a client streams an upload with `aws-chunked`. This file continues docs/reading.md.

To sign a body's hash, or to send its checksum in a header, a client has to read the body twice.
With aws-chunked, it reads the body once, and sends the proof after the data.

The body is a series of chunks. Each is its size in hexadecimal, CRLF, the data and CRLF. The last
chunk has the size 0, and any trailer comes before its final CRLF. Amazon S3 wants at least 8 KiB in
every chunk but the last with data. x-amz-decoded-content-length is the size of the object, and
Content-Length is the size of the encoded body. x-amz-content-sha256 names one of three forms:

    STREAMING-UNSIGNED-PAYLOAD-TRAILER            with_trailer(); current SDKs send it over HTTPS
    STREAMING-AWS4-HMAC-SHA256-PAYLOAD            with_signatures()
    STREAMING-AWS4-HMAC-SHA256-PAYLOAD-TRAILER    both

In the third form, the line of the last chunk is followed by the checksum's line, a line
`x-amz-trailer-signature:SIGNATURE`, and an empty line. The lines of the trailer's string to sign
are AWS4-HMAC-SHA256-TRAILER, the date, the scope, the last chunk's signature, and the SHA-256 of
`NAME:VALUE` with a line feed.

In zs3.py, decode_chunks splits the body, and aws_chunks verifies each signature. Chunks can have
any size, and `Content-Encoding: aws-chunked` is optional, because MinIO's clients leave it out.
"""

import base64
import hashlib
import hmac
import zlib


def with_trailer(chunks):
    """Yield unsigned chunks. The header x-amz-trailer must announce x-amz-checksum-crc32."""
    crc = 0
    for data in chunks:
        crc = zlib.crc32(data, crc)
        yield b"%x\r\n%s\r\n" % (len(data), data)
    yield b"0\r\nx-amz-checksum-crc32:%s\r\n\r\n" % base64.b64encode(crc.to_bytes(4, "big"))


def with_signatures(chunks, signing_key, date, scope, signature):
    """Yield signed chunks, given the request's own signature.

    Each signature covers the previous signature, so nobody can drop or reorder chunks.
    """
    for data in (*chunks, b""):
        hashes = hashlib.sha256(b"").hexdigest(), hashlib.sha256(data).hexdigest()
        text = "\n".join(["AWS4-HMAC-SHA256-PAYLOAD", date, scope, signature, *hashes])
        signature = hmac.digest(signing_key, text.encode(), "sha256").hex()
        yield b"%x;chunk-signature=%s\r\n%s\r\n" % (len(data), signature.encode(), data)
