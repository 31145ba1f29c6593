// Run this file with `zs3 run -- node --test`. For Vitest, import from "vitest", not "node:test".
// It has its own bucket, so other test files can run in parallel against the same server.
import assert from "node:assert";
import { beforeEach, test } from "node:test";
import { S3 } from "@aws-sdk/client-s3";

const s3 = new S3();
const bucket = `photos-${crypto.randomUUID()}`;
const cat = { Bucket: bucket, Key: "cat.txt" };

async function zs3(method, body) {
  const url = `${process.env.AWS_ENDPOINT_URL_S3}/_zs3/test/${method}`;
  const response = await fetch(url, { method: "POST", body: JSON.stringify(body) });
  assert.ok(response.ok, await response.text());
}

beforeEach(async () => {
  await zs3("reset", { bucket });
  await s3.createBucket({ Bucket: bucket });
});

test("an upload is denied", async () => {
  await zs3("fail", { bucket, operation: "PutObject", error: "AccessDenied" });
  await assert.rejects(s3.putObject({ ...cat, Body: "meow" }), { name: "AccessDenied" });
});

test("a photo is stored", async () => {
  await s3.putObject({ ...cat, Body: "meow" });
  assert.equal((await s3.headObject(cat)).ContentLength, 4);
});
