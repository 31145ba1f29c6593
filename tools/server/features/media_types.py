"""Guesses the Content-Type of a file that another program has put into a bucket."""

import functools
import mimetypes

from zs3 import ObjectInfo

# The media types that some versions of Python lack. An entry is ENDING:SUBTYPE, or just ENDING if
# the subtype is the same as the file name extension.
NEWER_MIME_TYPES = {
    "application": "7z:x-7z-compressed deb:x-debian-package eot:vnd.ms-fontobject"
    " epub:epub+zip atom:atom+xml rss:rss+xml xhtml:xhtml+xml"
    " docx:vnd.openxmlformats-officedocument.wordprocessingml.document gz:gzip nq:n-quads"
    " nt:n-triples odg:vnd.oasis.opendocument.graphics"
    " odp:vnd.oasis.opendocument.presentation"
    " ods:vnd.oasis.opendocument.spreadsheet odt:vnd.oasis.opendocument.text ogx:ogg"
    " php:x-httpd-php pptx:vnd.openxmlformats-officedocument.presentationml.presentation"
    " rar:vnd.rar rpm:x-rpm texi:texinfo texinfo toml trig yaml yml:yaml"
    " xlsx:vnd.openxmlformats-officedocument.spreadsheetml.sheet",
    "audio": "flac m4a:mp4 mka:matroska ogg wav:vnd.wave weba:webm",
    "font": "otf ttf woff woff2",
    "model": "glb:gltf-binary gltf:gltf+json stl",
    "image": "avif bmp emf fits g3:g3fax jp2 jpm jpx t38 tfx:tiff-fx webp wmf",
    "text": "ics:calendar js:javascript markdown md:markdown mjs:javascript n3 rst:x-rst rtf"
    " srt:plain vtt",
    "video": "avi:vnd.avi m4v:x-m4v mk3d:matroska-3d mkv:matroska ogv:ogg wmv:x-ms-wmv",
}


@functools.cache
def mime_types() -> mimetypes.MimeTypes:
    """Return Python's own table of media types, without the system's, plus NEWER_MIME_TYPES.

    It is built on first use, because Python reads the system's table too, which delays the start.
    """
    table = mimetypes.MimeTypes()
    for kind, entries in NEWER_MIME_TYPES.items():
        for entry in entries.split():
            ending, _, subtype = entry.partition(":")
            table.add_type(f"{kind}/{subtype or ending}", f".{ending}")
    return table


def object_headers(info: ObjectInfo) -> dict[str, str]:
    """Return an object's stored headers.

    For a file that another program wrote, guess the Content-Type from its name.
    """
    if not info.is_foreign:
        return info.headers
    # "./" keeps the key from looking like a URL.
    kind, packed = mime_types().guess_type("./" + info.key)
    return ({"content-type": kind} if kind and not packed else {}) | info.headers
