// Reads a bucket's lifecycle rules, and edits the console's own rule.

const LIFECYCLE_RULE_ID = "old-versions";

/** Return a Rule element as an object. What the rule does not have is undefined. */
function parseLifecycleRule(rule) {
  const numberOf = (selector) => textOf(rule, selector) && Number(textOf(rule, selector));
  return {
    id: textOf(rule, "ID"),
    isEnabled: textOf(rule, "Status") === "Enabled",
    prefix: textOf(rule, "Prefix") ?? "",
    tags: tagsIn(rule),
    largerThan: numberOf("ObjectSizeGreaterThan"),
    smallerThan: numberOf("ObjectSizeLessThan"),
    days: numberOf("Expiration > Days"),
    date: textOf(rule, "Expiration > Date"),
    removesMarkers: textOf(rule, "ExpiredObjectDeleteMarker") === "true",
    noncurrentDays: numberOf("NoncurrentVersionExpiration > NoncurrentDays"),
    keptVersions: numberOf("NoncurrentVersionExpiration > NewerNoncurrentVersions"),
    uploadDays: numberOf("DaysAfterInitiation"),
    storageClasses: textsOf(rule, "StorageClass"),
  };
}

/** Return a bucket's lifecycle rules. Throws if they cannot be read. */
async function getLifecycleRules(bucket) {
  const response = await findConfiguration(bucket, "lifecycle");
  return [...(response?.xml.querySelectorAll("Rule") ?? [])].map(parseLifecycleRule);
}

/** Return whether a lifecycle rule applies to a file that has these [key, value] tags. */
function ruleSelects(rule, file, tags) {
  const values = new Map(tags);
  return (
    rule.isEnabled &&
    objectKeyOf(file.name).startsWith(rule.prefix) &&
    file.size > (rule.largerThan ?? -1) &&
    file.size < (rule.smallerThan ?? Infinity) &&
    rule.tags.every(([key, value]) => values.get(key) === value)
  );
}

/** Return whether a Rule element is exactly as setVersionExpiration() writes it. */
function isOwnRule(rule) {
  const own = {
    ID: LIFECYCLE_RULE_ID,
    Status: "Enabled",
    ExpiredObjectDeleteMarker: "true",
    NoncurrentDays: textOf(rule, "NoncurrentDays"),
  };
  const fields = [...rule.querySelectorAll("*")].filter(
    (node) => node.childElementCount === 0 && node.textContent !== "",
  );
  const isOwn = (node) => own[node.tagName] === node.textContent;
  return fields.length === Object.keys(own).length && fields.every(isOwn);
}

/** Return for how many days the console's rule keeps noncurrent versions, where "" is forever. */
async function getVersionExpiration(bucket) {
  const response = await findConfiguration(bucket, "lifecycle");
  const rules = [...(response?.xml.querySelectorAll("Rule") ?? [])];
  const hasOtherRules = !rules.every(isOwnRule);
  const days = hasOtherRules || rules.length === 0 ? "" : textOf(rules[0], "NoncurrentDays");
  return { days, hasOtherRules };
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
