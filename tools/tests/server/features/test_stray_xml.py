"""Text between elements and attributes get MalformedXML, because a setting would be lost."""

import re

import pytest

from support.client import tagging
from support.writes import configure
from zs3_tools.server.features.cors import parse_cors

DOCUMENTS = {
    "lifecycle": "<LifecycleConfiguration><Rule><Filter><Prefix></Prefix></Filter><Status>Enabled"
    "</Status><Expiration><Days>1</Days></Expiration></Rule></LifecycleConfiguration>",
    "cors": "<CORSConfiguration><CORSRule><AllowedOrigin>*</AllowedOrigin><AllowedMethod>GET"
    "</AllowedMethod></CORSRule></CORSConfiguration>",
    "tagging": tagging([("a", "b")]).decode(),
    "publicAccessBlock": "<PublicAccessBlockConfiguration><IgnorePublicAcls>true"
    "</IgnorePublicAcls></PublicAccessBlockConfiguration>",
    "versioning": "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>",
    "website": "<WebsiteConfiguration><IndexDocument><Suffix>index.html</Suffix></IndexDocument>"
    "</WebsiteConfiguration>",
    "requestPayment": "<RequestPaymentConfiguration><Payer>BucketOwner</Payer>"
    "</RequestPaymentConfiguration>",
    "": "<CreateBucketConfiguration><LocationConstraint>us-east-1</LocationConstraint>"
    "</CreateBucketConfiguration>",
}


def with_typos(document):
    """Yield the document with text at each place between elements, and with each attribute."""
    for found in re.finditer(r"</\w+>(?=<)|<\w+>(?=<\w)", document):
        yield f"{document[: found.end()]}tmp/{document[found.end() :]}"
    for found in re.finditer(r"<\w+", document):
        yield f'{document[: found.end()]} value="tmp/"{document[found.end() :]}'
    if "Website" not in document:  # which would lack its index document first
        yield re.sub(r">.*<", ">true<", document)


@pytest.mark.parametrize("name", DOCUMENTS)
def test_a_typo_is_MalformedXML_and_changes_nothing(s3, name):
    before = s3.on_bucket("GET", name).status
    for document in with_typos(DOCUMENTS[name]):
        assert configure(s3, name, document.encode()).error == "MalformedXML", document
    assert s3.on_bucket("GET", name).status == before
    configure(s3, name, DOCUMENTS[name].replace("><", ">\r\n\t<").encode()).ok()


@pytest.mark.parametrize(
    "attributes",
    [
        'xmlns:xsi="http://www.w3.org/2001/XMLSchema-instance" xsi:type="Group"',
        'xmlns:_xmlns="xmlns" _xmlns:xsi="http://w3.org" xmlns:_XS="w3" _XS:type="Group"',  # Go
        'xmlns="http://s3.amazonaws.com/doc/2006-03-01/" xsi:schemaLocation="a b" xml:lang="en"',
    ],
)
def test_the_attributes_of_xml_libraries_are_accepted(s3, attributes):
    configure(
        s3, "tagging", tagging([("a", "b")]).replace(b"<Tag>", f"<Tag {attributes}>".encode())
    ).ok()


def test_a_stored_document_with_a_typo_still_loads():
    for document in list(with_typos(DOCUMENTS["cors"]))[:-1]:
        assert parse_cors(document)[0]["AllowedOrigin"] == ["*"]
