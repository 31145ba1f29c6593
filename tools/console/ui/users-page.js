// The page "Users", for admins of all buckets. The server never sends a secret key.

/** Split a role such as "writer@photos+docs" into its name and a text that lists its buckets. */
function parseRole(role) {
  const [name, buckets] = role.split("@");
  return { name, buckets: buckets?.replaceAll("+", ", ") };
}

function userRow(user) {
  const role = parseRole(user.role);
  const isSelf = user.access_key === credentials.accessKey;
  const mark = isSelf ? element("span", { className: "soft" }, " (you)") : "";
  return element(
    "tr",
    {},
    element("td", {}, user.access_key, mark),
    element("td", { className: "role" }, role.name),
    element("td", {}, role.buckets ?? "All buckets"),
  );
}

async function loadUsersPage() {
  $("user-table").hidden = true; // an old list must not look current
  $("user-count").textContent = "Asking the server...";
  try {
    const { users } = await getStatus();
    users.sort((a, b) => collator.compare(a.access_key, b.access_key));
    $("user-list").replaceChildren(...users.map(userRow));
    $("user-count").textContent = plural(users.length, "user");
    $("user-table").hidden = false;
  } catch (error) {
    $("user-count").textContent = `The users cannot be listed. ${error.message}`;
  }
}
