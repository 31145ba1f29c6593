// The page "Users", for admins of all buckets. The server never sends a secret key.

/** Split a role such as "writer@photos+docs" into its name and a text that lists its buckets. */
function parseRole(role) {
  const [name, buckets] = role.split("@");
  return { name, buckets: buckets?.replaceAll("+", ", ") };
}

function accessKeyCell(user) {
  const isSelf = user.access_key === credentials.accessKey;
  const mark = isSelf ? element("span", { className: "soft" }, " (you)") : "";
  return element("td", {}, user.access_key, mark);
}

function userRow(user) {
  const role = parseRole(user.role);
  return element(
    "tr",
    {},
    accessKeyCell(user),
    element("td", { className: "role" }, role.name),
    element("td", {}, role.buckets ?? "All buckets"),
  );
}

function describePolicies({ parent, own_policy, policies, groups }) {
  if (!policies) {
    return `Service account of ${parent}${own_policy ? ", limited by its own policy" : ""}`;
  }
  const membership = groups.length > 0 ? ` (member of ${groups.join(", ")})` : "";
  return (policies.join(", ") || "None") + membership;
}

/** Return the row of a user or a service account that `mc admin` manages. */
function accountRow(account) {
  const until = account.expires ? ` until ${formatTime(new Date(1000 * account.expires))}` : "";
  return element(
    "tr",
    {},
    accessKeyCell(account),
    element("td", {}, describePolicies(account)),
    element("td", {}, account.active ? `Active${until}` : "Inactive"),
  );
}

function byAccessKey(a, b) {
  return collator.compare(a.access_key, b.access_key);
}

async function loadUsersPage() {
  $("user-table").hidden = true; // an old list must not look current
  $("account-table").hidden = true;
  $("user-count").textContent = "Asking the server...";
  try {
    const { users, accounts } = await getStatus();
    const { keys = [], problems = [] } = accounts ?? {};
    $("user-list").replaceChildren(...users.sort(byAccessKey).map(userRow));
    $("account-list").replaceChildren(...keys.sort(byAccessKey).map(accountRow));
    $("user-count").textContent = problems[0] ?? plural(users.length + keys.length, "user");
    $("user-table").hidden = false;
    $("account-table").hidden = keys.length === 0;
    $("account-help").hidden = !accounts;
  } catch (error) {
    $("user-count").textContent = `The users cannot be listed. ${error.message}`;
  }
}
