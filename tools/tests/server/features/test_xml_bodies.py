"""Each element of an XML request body takes effect, or the request is rejected."""

import re

import pytest

import zs3
from support.checksums import md5_base64
from support.client import complete_document
from support.servers import ACL, Server

TAG = "<Tag><Key>a</Key><Value>b</Value></Tag>"
OWNER = f"<ID>{zs3.OWNER_ID}</ID>"
# Sub-resource -> a valid document.
DOCUMENTS = {
    "acl": f"<AccessControlPolicy><Owner>{OWNER}</Owner><AccessControlList><Grant><Grantee>{OWNER}"
    "</Grantee><Permission>FULL_CONTROL</Permission></Grant></AccessControlList>"
    "</AccessControlPolicy>",
    "accelerate": "<AccelerateConfiguration><Status>Suspended</Status></AccelerateConfiguration>",
    "cors": "<CORSConfiguration><CORSRule><ID>a</ID><AllowedOrigin>*</AllowedOrigin><AllowedMethod>"
    "GET</AllowedMethod><MaxAgeSeconds>1</MaxAgeSeconds></CORSRule></CORSConfiguration>",
    "delete": "<Delete><Quiet>true</Quiet><Object><Key>k</Key></Object></Delete>",
    "encryption": "<ServerSideEncryptionConfiguration><Rule><ApplyServerSideEncryptionByDefault>"
    "<SSEAlgorithm>AES256</SSEAlgorithm></ApplyServerSideEncryptionByDefault><BucketKeyEnabled>true"
    "</BucketKeyEnabled></Rule></ServerSideEncryptionConfiguration>",
    "lifecycle": f"<LifecycleConfiguration><Rule><ID>a</ID><Status>Enabled</Status><Filter>{TAG}"
    "</Filter><Expiration><Days>1</Days></Expiration></Rule></LifecycleConfiguration>",
    "ownershipControls": "<OwnershipControls><Rule><ObjectOwnership>ObjectWriter</ObjectOwnership>"
    "</Rule></OwnershipControls>",
    "publicAccessBlock": "<PublicAccessBlockConfiguration><BlockPublicAcls>true</BlockPublicAcls>"
    "</PublicAccessBlockConfiguration>",
    "requestPayment": "<RequestPaymentConfiguration><Payer>BucketOwner</Payer>"
    "</RequestPaymentConfiguration>",
    "tagging": f"<Tagging><TagSet>{TAG}</TagSet></Tagging>",
    "versioning": "<VersioningConfiguration><Status>Enabled</Status><MfaDelete>Disabled</MfaDelete>"
    "</VersioningConfiguration>",
    "website": "<WebsiteConfiguration><IndexDocument><Suffix>i</Suffix></IndexDocument>"
    "<ErrorDocument><Key>e</Key></ErrorDocument></WebsiteConfiguration>",
    "": "<CreateBucketConfiguration><LocationConstraint>us-east-1</LocationConstraint>"
    f"<Tags>{TAG}</Tags></CreateBucketConfiguration>",
}
REPEATABLE = {"AllowedOrigin", "AllowedMethod"}


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    data = tmp_path_factory.mktemp("documents") / "data"
    with Server(ACL, "--cloud-headers", "--extension=object-lock", data=data) as server:
        yield server


@pytest.fixture
def s3(server, request):
    client = server.client(f"b-{zs3.sha256_hex(request.node.name.encode())[:16]}")
    client.on_bucket("PUT").ok()
    yield client
    client.close()


def send(s3, name, text):
    body = text.encode()
    method = "POST" if name == "delete" else "PUT"
    return s3.on_bucket(method, name, body, {"content-md5": md5_base64(body)})


def damaged(text):
    """Yield the document with an unknown child in each element, and with each text repeated."""
    for end in re.finditer("</", text):
        yield f"{text[: end.start()]}<Unknown>1</Unknown>{text[end.start() :]}"
    for leaf in re.finditer(r"<(\w+)>[^<]*</\1>", text):
        if leaf[1] not in REPEATABLE:
            yield text[: leaf.end()] + leaf[0] + text[leaf.end() :]


@pytest.mark.parametrize("name", DOCUMENTS)
def test_an_unknown_or_repeated_element_is_rejected_anywhere(s3, name):
    if not name:  # CreateBucket
        s3.on_bucket("DELETE").ok()
    for text in damaged(DOCUMENTS[name]):
        assert send(s3, name, text).error in ("MalformedXML", "NotImplemented"), text
    send(s3, name, DOCUMENTS[name]).ok()


def test_a_list_of_parts_with_an_unknown_or_repeated_element_is_rejected(s3):
    upload = s3.create_upload("k")
    text = complete_document([(1, s3.put_part("k", upload, 1, b"x").etag)]).decode()
    for wrong in damaged(text):
        assert s3.on_key("POST", "k", {"uploadId": upload}, wrong.encode()).error == "MalformedXML"
    s3.on_key("POST", "k", {"uploadId": upload}, text.encode()).ok()


@pytest.mark.parametrize(
    ("name", "old", "new"),
    [
        ("delete", "true", "yes"),
        ("versioning", "Disabled", "Off"),
        ("lifecycle", "</Days>", "</Days><ExpiredObjectDeleteMarker>1</ExpiredObjectDeleteMarker>"),
        ("cors", "CORSRule", "Rule"),
        ("tagging", TAG, "a=b"),
        ("requestPayment", "<Payer>BucketOwner</Payer>", "<Status>Suspended</Status>"),
    ],
)
def test_a_value_that_would_have_no_effect_is_rejected(s3, name, old, new):
    answer = send(s3, name, DOCUMENTS[name].replace(old, new))
    assert answer.error in ("MalformedXML", "NotImplemented")


@pytest.mark.parametrize("name", ["cors", "website"])
def test_a_document_that_is_not_utf_8_is_rejected(s3, name):
    body = re.sub(">[ai]<", ">\xe9<", DOCUMENTS[name]).encode("latin-1")
    assert s3.on_bucket("PUT", name, body).error == "MalformedXML"


def test_misspelled_tags_do_not_delete_the_tags(s3):
    send(s3, "tagging", DOCUMENTS["tagging"]).ok()
    assert send(s3, "tagging", DOCUMENTS["tagging"].replace("Tag>", "tag>")).status == 400
    assert s3.on_bucket("GET", "tagging").texts("TagSet/Tag/Key") == ["a"]


def test_creating_a_bucket_again_does_not_drop_other_tags(s3):
    assert send(s3, "", DOCUMENTS[""]).error == "BucketAlreadyOwnedByYou"
    send(s3, "tagging", DOCUMENTS["tagging"]).ok()
    send(s3, "", DOCUMENTS[""]).ok()


LOCK_DOCUMENTS = {
    "object-lock": "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled><Rule>"
    "<DefaultRetention><Mode>GOVERNANCE</Mode><Days>1</Days></DefaultRetention></Rule>"
    "</ObjectLockConfiguration>",
    "legal-hold": "<LegalHold><Status>ON</Status></LegalHold>",
    "retention": "<Retention><Mode>GOVERNANCE</Mode><RetainUntilDate>2999-01-01T00:00:00Z"
    "</RetainUntilDate></Retention>",
}


def test_object_lock_rejects_unknown_elements_and_event_holds(s3):
    s3.on_bucket("PUT", headers={"x-amz-bucket-object-lock-enabled": "true"}).ok()
    s3.put("k").ok()
    for name, valid in LOCK_DOCUMENTS.items():
        path = f"/{s3.bucket}" if name == "object-lock" else f"/{s3.bucket}/k"
        for text in damaged(valid):
            assert s3.request("PUT", path, name, text.encode()).error == "MalformedXML", text
        s3.request("PUT", path, name, valid.encode()).ok()
    assert s3.put("k", x_amz_object_lock_event_hold="ON").error == "NotImplemented"


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        (b"<?xml", b"\n<?xml", "declaration not at start of entity: line 2"),
        (b"<ID>a", b"<ID>R&D", "written as &amp;: line 3"),
        (b"<ID>a", "<ID>\xfc".encode("latin-1"), "save the file as UTF-8: line 3"),
        (b"</ID>", b"</Id>", "mismatched tag: line 3"),
        (b"</ID>", b"</ID>\n<Name/>", "Rule: Name (line 4)"),
        (b"</ID>", b"</ID>\n\n<ID/>", "is repeated. (line 5)"),
    ],
)
def test_an_error_in_a_document_names_its_cause_and_its_line(s3, old, new, message):
    valid = '<?xml version="1.0"?>\n' + DOCUMENTS["lifecycle"].replace("<Rule>", "\n<Rule>")
    response = s3.on_bucket("PUT", "lifecycle", valid.encode().replace(old, new))
    assert response.error == "MalformedXML" and message in response.text("Message")
