// Reads a bucket's lifecycle rules.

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
