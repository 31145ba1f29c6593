"""Encrypt and decrypt the bodies of MinIO's admin API, with the client's secret key as password.

A body is a salt, a byte that names the algorithms, a nonce, and fragments that are encrypted one by
one. Each fragment's nonce has its number, and its associated data says whether it is the last.
"""

import hashlib
import os
import struct
import threading
from collections.abc import Iterator

# cryptography is optional, and takes memory that most servers never need.
lazy from cryptography.exceptions import InvalidTag, UnsupportedAlgorithm
lazy from cryptography.hazmat.primitives.ciphers.aead import AESGCM, ChaCha20Poly1305
lazy from cryptography.hazmat.primitives.kdf.argon2 import Argon2id

from zs3 import S3Error

INSTALL_ADVICE = (
    "This admin request needs the package cryptography on the server. Install it in a virtual"
    " environment: `python3 -m venv DIRECTORY && DIRECTORY/bin/pip install 'cryptography>=44'`."
    " Then start zs3 with DIRECTORY/bin/python. If zs3 is already in one, add the package to it."
)
HEADER = struct.Struct("32sB8s")  # the salt, the algorithms and the nonce
ARGON2_AES, ARGON2_CHACHA, PBKDF2_AES = ALGORITHMS = range(3)
FRAGMENT_BYTES = 16 * 1024
TAG_BYTES = 16
DERIVING = threading.Lock()  # guards memory: each Argon2id key takes 64 MiB to derive


def new_cipher(secret: str, salt: bytes, algorithms: int) -> AESGCM | ChaCha20Poly1305:
    """Derive the key of a body. Raises NotImplemented without the package cryptography."""
    try:
        derivation = Argon2id  # this imports the package
    except ImportError:
        raise S3Error("NotImplemented", INSTALL_ADVICE) from None
    if algorithms == PBKDF2_AES:
        return AESGCM(hashlib.pbkdf2_hmac("sha256", secret.encode(), salt, 8192))
    try:
        argon2 = derivation(salt=salt, length=32, iterations=1, lanes=4, memory_cost=64 * 1024)
    except UnsupportedAlgorithm:  # a distribution built the package with an old OpenSSL
        raise S3Error("NotImplemented", INSTALL_ADVICE) from None
    with DERIVING:
        key = argon2.derive(secret.encode())
    return AESGCM(key) if algorithms == ARGON2_AES else ChaCha20Poly1305(key)


def fragments(
    cipher: AESGCM | ChaCha20Poly1305, nonce: bytes, data: bytes, size: int
) -> Iterator[tuple[bytes, bytes, bytes]]:
    """Yield the nonce, the data and the associated data of each fragment."""
    tag = cipher.encrypt(nonce + bytes(4), b"", None)
    for number, start in enumerate(range(0, len(data) or 1, size), 1):
        flag = b"\x80" if start + size >= len(data) else b"\x00"
        yield nonce + number.to_bytes(4, "little"), data[start : start + size], flag + tag


def encrypt(secret: str, data: bytes, algorithms: int = ARGON2_AES) -> bytes:
    """Return an encrypted body. Every client can read the default, but only mc accepts PBKDF2."""
    salt = os.urandom(32)
    nonce = os.urandom(8)
    cipher = new_cipher(secret, salt, algorithms)
    pieces = [cipher.encrypt(*each) for each in fragments(cipher, nonce, data, FRAGMENT_BYTES)]
    return HEADER.pack(salt, algorithms, nonce) + b"".join(pieces)


def algorithms_of(body: bytes) -> int:
    """Return the algorithms of a body that decrypt() has accepted."""
    return int(HEADER.unpack_from(body)[1])


def decrypt(secret: str, body: bytes) -> bytes:
    """Return the data in an encrypted body. Raises InvalidRequest."""
    wrong = S3Error("InvalidRequest", "The body is not encrypted with your secret key.")
    if len(body) < HEADER.size + TAG_BYTES:
        raise wrong
    salt, algorithms, nonce = HEADER.unpack_from(body)
    if algorithms not in ALGORITHMS:
        raise wrong
    cipher = new_cipher(secret, salt, algorithms)
    pieces = fragments(cipher, nonce, body[HEADER.size :], FRAGMENT_BYTES + TAG_BYTES)
    try:
        return b"".join(cipher.decrypt(*each) for each in pieces)
    except InvalidTag:
        raise wrong from None
