// The dialogs that edit a stored key, and give it a new secret key.

/** Return the fields whose values differ from those that the form began with. */
function changedFields(before, now) {
  const isChanged = ([name, value]) => JSON.stringify(value) !== JSON.stringify(before[name]);
  return Object.fromEntries(Object.entries(now).filter(isChanged));
}

/** Let the admin change a key. Only the fields that the admin has changed are sent. */
async function editUser({ access_key }, report) {
  const key = (await whileReading(listKeys)).find((each) => each.access_key === access_key);
  if (!key) {
    throw new Error(`The user ${access_key} no longer exists.`);
  }
  const note = "Its permissions come from policies, which you can change with mc admin.";
  const scope = key.scope
    ? scopeForm(report.buckets ?? [], key.scope)
    : { fields: [element("p", {}, note)], read: () => ({}) };
  const expiration = expirationForm(key.expires);
  const read = () => ({ ...scope.read(), ...expiration.read() });
  const before = read();
  async function save() {
    const now = read();
    const fields = changedFields(before, now);
    if (Object.keys(fields).length === 0) {
      return;
    }
    if (now.preset === "append-only-object-lock" && (fields.preset || fields.buckets)) {
      await confirmObjectLock(now.buckets);
    }
    view.isOutdated = true;
    const change = { title: "Changing", verb: "changed" };
    await runSingleChange(change, `the user ${access_key}`, () => changeKey(access_key, fields));
  }
  await runForm(`Edit ${access_key}`, [...scope.fields, ...expiration.fields], "Save", save);
}

/** Give a key a new secret key, and show it. */
async function rotateUser({ access_key }, report) {
  const text =
    "Its current secret key stops working at once, together with its share links and temporary" +
    " credentials. Its application fails until you give it the new secret key.";
  const content = [element("p", {}, text), plainHttpWarning()];
  const secret_key = randomHex(20);
  const advice = "The old secret key may have stopped. Click Rotate again to finish.";
  const change = { title: "Rotating", verb: "rotated", advice };
  const rotate = () => changeKey(access_key, { secret_key });
  const save = () => runSingleChange(change, `the secret key of ${access_key}`, rotate);
  const key = await runForm(`Rotate the secret key of ${access_key}?`, content, "Rotate", save);
  if (key) {
    await showNewKey(`Rotated ${access_key}`, { ...key, secret_key }, report);
  }
}
