// Reads and changes the configuration of buckets, and asks zs3 about itself.

const LIFECYCLE_RULE_ID = "old-versions"; // the only lifecycle rule that the console edits

/** Return the permissions that a response reports. An error response reports them too. */
function permissionsOf({ headers }) {
  return headers?.get("x-zs3-permissions")?.split(", ") ?? [];
}

/**
 * Return what the user may do in a folder or, for "", in the list of buckets.
 *
 *   role          such as "admin" or "writer@photos+docs", or "user" if policies decide instead
 *   permissions   any of "write", "admin" and "versions" (the server supports versioning)
 *   versioning    "Enabled" or "Suspended", or undefined if the bucket has never had versioning
 *   publicAccess  "yes", "no" or "partly", or null if that is unknown
 *   quota         the bucket's quota in bytes, as a string, or null
 *   s3Port        the S3 port, if the console has a port of its own, or else null
 *   homeFolders   for the list of buckets: the folders to which the user is limited, if any
 */
async function getAccess(folder, options) {
  const bucket = bucketOf(folder);
  const query = bucket ? { versioning: "", prefix: objectKeyOf(folder) } : {};
  const response = await send("GET", bucket, { query, headers: ASK_FOR_ACCESS, ...options });
  return {
    role: response.headers.get("x-zs3-role"),
    permissions: permissionsOf(response),
    versioning: textOf(response.xml, "Status"),
    publicAccess: response.headers.get("x-zs3-public"),
    quota: response.headers.get("x-zs3-quota"),
    s3Port: response.headers.get("x-zs3-port"),
    homeFolders: response.headers.get("x-zs3-folders")?.split(",").map(decodeURIComponent),
  };
}

/** Return the response for a sub-resource such as "policy", or null if the bucket has none. */
async function findConfiguration(bucket, subresource, headers = {}) {
  try {
    return await send("GET", bucket, { query: { [subresource]: "" }, headers });
  } catch (error) {
    if (error.status === 404) {
      return null;
    }
    throw error;
  }
}

function putConfiguration(bucket, subresource, options) {
  return send("PUT", bucket, { query: { [subresource]: "" }, ...options });
}

function deleteConfiguration(bucket, subresource) {
  return send("DELETE", bucket, { query: { [subresource]: "" } });
}

function setVersioning(bucket, isEnabled) {
  const state = isEnabled ? "Enabled" : "Suspended";
  const body = `<VersioningConfiguration><Status>${state}</Status></VersioningConfiguration>`;
  return putConfiguration(bucket, "versioning", { body });
}

/** Return for how many days noncurrent versions are kept ("" is forever), and who decided that. */
async function getVersionExpiration(bucket) {
  const rules = await getLifecycleRules(bucket).catch(() => null); // the summary shows the error
  return {
    days: String(rules?.[0]?.noncurrentDays ?? ""),
    hasOtherRules: !rules || rules.some((rule) => rule.id !== LIFECYCLE_RULE_ID),
  };
}

/** Replace all lifecycle rules with a rule that expires noncurrent versions. "" means no rule. */
function setVersionExpiration(bucket, days) {
  if (!days) {
    return deleteConfiguration(bucket, "lifecycle");
  }
  const body = `<LifecycleConfiguration>
    <Rule>
      <ID>${LIFECYCLE_RULE_ID}</ID>
      <Filter/>
      <Status>Enabled</Status>
      <Expiration><ExpiredObjectDeleteMarker>true</ExpiredObjectDeleteMarker></Expiration>
      <NoncurrentVersionExpiration>
        <NoncurrentDays>${days}</NoncurrentDays>
      </NoncurrentVersionExpiration>
    </Rule>
  </LifecycleConfiguration>`;
  return putConfiguration(bucket, "lifecycle", withChecksum(body));
}

function setBucketAcl(bucket, acl) {
  return putConfiguration(bucket, "acl", { headers: { "x-amz-acl": acl } });
}

/** Return whether a bucket's ACL, its policy or --public-read grants anything to everyone. */
async function hasPublicGrants(bucket) {
  const response = await findConfiguration(bucket, "policyStatus").catch(() => null);
  return response !== null && textOf(response.xml, "IsPublic") === "true";
}

/** Remove the statements that allow something to everyone, and keep the rest of the policy. */
async function removePublicStatements(bucket) {
  const response = await findConfiguration(bucket, "policy");
  if (!response) {
    return;
  }
  const policy = JSON.parse(response.text);
  policy.Statement = [policy.Statement]
    .flat()
    .filter(
      ({ Effect, Principal }) => Effect === "Deny" || !JSON.stringify(Principal).includes("*"),
    );
  if (policy.Statement.length > 0) {
    await putConfiguration(bucket, "policy", { body: JSON.stringify(policy) });
  } else {
    await deleteConfiguration(bucket, "policy");
  }
}

/** Return the report that `zs3 status` prints. Only admins of all buckets may read it. */
async function getStatus() {
  const { text } = await send("GET", "_zs3/status", { isLogged: false });
  return JSON.parse(text);
}
