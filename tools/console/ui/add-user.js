// The dialogs that add a user and show its secret key. Only the server checks the fields.

const PRESET_NAMES = {
  "read-write": "Read and write",
  "read-only": "Read only",
  "append-only": "Append only, for backups (enables versioning)",
};

/** Return a warning if a secret key would cross the network unencrypted, or else "". */
function plainHttpWarning() {
  if (location.protocol === "https:" || LOOPBACK_HOST.test(location.hostname)) {
    return "";
  }
  const text =
    "This page uses plain HTTP, so the secret key is not encrypted on the network." +
    " Unless you trust this network, use HTTPS, or run zs3 users add on the server.";
  return element("p", { className: "bad" }, text);
}

/** Return the fields of a new user, and a function that reads them back. */
function newUserForm(bucketNames) {
  const plain = { autocomplete: "off", autocapitalize: "none", spellcheck: false };
  const name = element("input", { ...plain, required: true, placeholder: "photo-app" });
  const buckets = element("input", { ...plain, required: true, placeholder: "photos" });
  const prefix = element("input", plain);
  const presets = Object.entries(PRESET_NAMES).map(([value, text]) => new Option(text, value));
  const preset = element("select", {}, ...presets);
  const known = bucketNames.map((bucket) => new Option(bucket));
  buckets.setAttribute("list", "known-buckets");
  const fields = [
    element("label", {}, "Name, which is also the access key", name),
    element("label", {}, "Buckets, separated by commas. Missing buckets are created.", buckets),
    element("datalist", { id: "known-buckets" }, ...known),
    element("label", {}, "Only this folder (optional)", prefix),
    element("label", {}, "Access", preset),
  ];
  const read = () => ({
    access_key: name.value.trim(),
    buckets: buckets.value.split(/[\s,]+/).filter(Boolean),
    prefix: prefix.value || undefined,
    preset: preset.value,
  });
  return { fields, read };
}

/** Return the settings that make clients use a new key, by the name of their format. */
function clientSettings({ access_key, secret_key }) {
  const variables = [
    `AWS_ENDPOINT_URL=${location.origin}`,
    `AWS_ACCESS_KEY_ID=${access_key}`,
    `AWS_SECRET_ACCESS_KEY=${secret_key}`,
  ];
  return {
    "AWS CLI and SDKs (paste into a shell)": variables.map((line) => `export ${line}`),
    "rclone (add to rclone.conf)": [
      `[${access_key}]`,
      "type = s3",
      "provider = Other",
      `endpoint = ${location.origin}`,
      `access_key_id = ${access_key}`,
      `secret_access_key = ${secret_key}`,
      "no_check_bucket = true", // otherwise, rclone tries to create the bucket
    ],
    "Env file (Docker, systemd)": variables,
  };
}

function showNewKey(key) {
  const settings = clientSettings(key);
  const menu = element("select", {}, ...Object.keys(settings).map((name) => new Option(name)));
  const text = element("textarea", { readOnly: true, rows: 7 });
  const copy = copyButton(text);
  menu.onchange = () => {
    text.value = `${settings[menu.value].join("\n")}\n`;
    copy.textContent = "Copy";
  };
  menu.onchange();
  const facts = factList([
    ["Access key", key.access_key],
    ["Secret key", key.secret_key],
    ["Permissions", key.permissions],
    ["Created buckets", key.created_buckets.join(", ")],
    ["Enabled versioning in", key.versioned_buckets.join(", ")],
  ]);
  const content = [
    element("strong", {}, "Copy the secret key now. It is shown only this once."),
    facts,
    element("label", {}, "Settings for", menu, text),
    plainHttpWarning(),
  ];
  return openDialog(`Added ${key.access_key}`, content, [copy, answerButton("Close")]).answer;
}

/** Ask for a new user until the server accepts it, or the admin cancels. */
async function addUser(bucketNames) {
  const form = newUserForm(bucketNames);
  const problem = element("p", { className: "bad", role: "alert" });
  while (await ask("Add user", [...form.fields, plainHttpWarning(), problem], ["Add", "Cancel"])) {
    try {
      return showNewKey(await addKey(form.read()));
    } catch (error) {
      problem.textContent = error.message;
    }
  }
}
