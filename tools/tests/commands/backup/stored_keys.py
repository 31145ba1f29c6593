"""Change the stored access keys of a data directory, whether or not its server runs."""

from zs3_tools.server.accounts import User, changing_accounts, read_accounts


def change(directory, add="", remove=""):
    with changing_accounts(str(directory)) as accounts:
        accounts.users.pop(remove, None)
        if add:
            accounts.users[add] = User("secret", id=add)


def keys_in(directory):
    return sorted(read_accounts(str(directory)).users)
