"""With use_zs3, each test starts with the data of setUpClass."""

import os
import pickle
import shutil
import unittest
from pathlib import Path

import boto3
import pytest

from zs3_tools.testing import current_server, use_zs3
from zs3_tools.testing.shared import SHARED

PHOTOS = {"Bucket": "photos"}
CAT = {**PHOTOS, "Key": "pets/cat"}
TAGS = {"TagSet": [{"Key": "color", "Value": "black"}]}


@pytest.fixture(autouse=True)
def stopped(monkeypatch):
    monkeypatch.setattr(boto3, "DEFAULT_SESSION", boto3.DEFAULT_SESSION)
    yield
    SHARED.stop()


def run(*cases):
    result = unittest.TestResult()
    unittest.TestSuite(map(unittest.defaultTestLoader.loadTestsFromTestCase, cases)).run(result)
    assert result.testsRun and result.wasSuccessful(), result.errors + result.failures


def everything(s3):
    responses = [
        s3.list_buckets(),
        s3.list_object_versions(**PHOTOS),
        s3.list_multipart_uploads(**PHOTOS),
        s3.get_bucket_tagging(**PHOTOS),
        s3.get_bucket_acl(**PHOTOS),
        s3.get_object_tagging(**CAT),
        s3.head_object(**CAT),
        {"content": s3.get_object(**CAT)["Body"].read()},
        s3.get_object_legal_hold(**PHOTOS, Key="locked"),
    ]
    return [response | {"ResponseMetadata": None} for response in responses]


@pytest.mark.parametrize("own_process", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_versions_tags_settings_and_uploads_come_back(own_process):
    @use_zs3(own_process=own_process)
    class Case(unittest.TestCase):
        @classmethod
        def setUpClass(cls):
            cls.s3 = s3 = current_server().client()
            s3.create_bucket(**PHOTOS, ObjectLockEnabledForBucket=True, ACL="public-read")
            s3.put_bucket_tagging(**PHOTOS, Tagging=TAGS)
            s3.put_object(**CAT, Body=b"old")
            s3.put_object(**CAT, Body=b"new", Metadata={"a": "b"})
            s3.put_object(**PHOTOS, Key="locked", ObjectLockLegalHoldStatus="ON")
            cls.upload = {**CAT, "UploadId": s3.create_multipart_upload(**CAT)["UploadId"]}
            cls.etag = s3.upload_part(**cls.upload, PartNumber=1, Body=b"part")["ETag"]
            cls.expected = everything(s3)

        def setUp(self):
            assert everything(self.s3) == self.expected

        def test_1_tag(self):
            self.s3.put_object_tagging(**CAT, Tagging=TAGS)
            self.s3.delete_bucket_tagging(**PHOTOS)

        def test_2_edit(self):
            Path(self.zs3_server.data_dir, "photos/pets/cat").write_bytes(b"NEW")

        def test_3_complete(self):
            parts = {"Parts": [{"PartNumber": 1, "ETag": self.etag}]}
            self.s3.complete_multipart_upload(**self.upload, MultipartUpload=parts)
            assert self.s3.get_object(**CAT)["Body"].read() == b"part"

        def test_4_remove_the_directory(self):
            shutil.rmtree(Path(self.zs3_server.data_dir, "photos"))
            assert self.s3.list_buckets()["Buckets"] == []

        def test_5_reset(self):
            self.zs3_server.reset()
            assert self.s3.list_buckets()["Buckets"] == []

        test_6_complete_again = test_3_complete

    run(Case)


def test_restoring_changes_nothing_behind_a_symbolic_link(tmp_path):
    (tmp_path / "own").write_text("precious")

    @use_zs3(bucket="photos")
    class Case(unittest.TestCase):
        @classmethod
        def setUpClass(cls):
            current_server().client().put_object(**CAT)
            Path(current_server().data_dir, "samples").symlink_to(tmp_path)

        def test_first(self):
            self.zs3_server.client().head_object(Bucket="samples", Key="own")
            Path(self.zs3_server.data_dir, "samples").unlink()
            pets = Path(self.zs3_server.data_dir, "photos/pets")
            shutil.rmtree(pets)
            pets.symlink_to(tmp_path)

        test_second = test_first

    run(Case)
    assert os.listdir(tmp_path) == ["own"]


def test_a_subclass_adds_data_and_a_region_that_end_with_it(monkeypatch):
    monkeypatch.setenv("AWS_DEFAULT_REGION", "us-west-2")
    seen = []

    @use_zs3
    class Parent(unittest.TestCase):
        @classmethod
        def setUpClass(cls):
            cls.s3 = current_server().client()
            cls.s3.create_bucket(Bucket="parent")

        def test_first(self):
            names = [bucket["Name"] for bucket in self.s3.list_buckets()["Buckets"]]
            seen.append([*names, os.environ["AWS_DEFAULT_REGION"]])
            self.s3.create_bucket(Bucket="left-over")

        test_second = test_first

    class Child(Parent):
        @classmethod
        def setUpClass(cls):
            current_server().client().create_bucket(Bucket="child")
            super().setUpClass()
            os.environ["AWS_DEFAULT_REGION"] = "eu-west-1"

    run(Child, Parent)
    assert seen == [["child", "parent", "eu-west-1"]] * 2 + [["parent", "us-west-2"]] * 2


def test_a_subclass_can_pass_arguments_to_its_parents_setup():
    seen = []

    @use_zs3
    class Base(unittest.TestCase):
        def test_keys(self):
            listing = self.zs3_server.client().list_objects_v2(Bucket="photos")
            seen.extend(each["Key"] for each in listing["Contents"])

    class Parent(Base):
        @classmethod
        def setUpClass(cls, bucket="default", key="default"):
            s3 = current_server().client()
            s3.create_bucket(Bucket=bucket)
            s3.put_object(Bucket=bucket, Key=key)

    class Child(Parent):
        @classmethod
        def setUpClass(cls):
            super().setUpClass("photos", key="cat")

    run(Child)
    assert seen == ["cat"]


@pytest.mark.slow
def test_the_clock_returns_to_where_setup_has_moved_it():
    @use_zs3
    class Case(unittest.TestCase):
        @classmethod
        def setUpClass(cls):
            cls.begin = current_server().advance(days=10)

        def test_first(self):
            assert (self.zs3_server.advance(days=3) - self.begin).days == 3

        test_second = test_first

    run(Case)


def test_the_server_does_not_keep_django_from_pickling_a_test():
    @use_zs3
    class Case(unittest.TestCase):
        def runTest(self):
            assert self.zs3_server is current_server()

    test = Case()
    assert test.run().wasSuccessful()
    pickle.dumps(vars(test))
