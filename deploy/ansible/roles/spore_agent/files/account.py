"""Choose the account that runs the agent, and transfer the agent's files when that account changes.

    python3 - resolve JSON      print the account as JSON
    python3 - check JSON        exit with an explanation if the account cannot use the node's directories
    python3 - transfer JSON     give the files of a stopped agent to the account

Ansible sends this script to the hosts, so it must run on old versions of Python 3. It never modifies an account.
"""

import collections
import grp
import json
import os
import pwd
import re
import shlex
import stat
import sys

SERVICE_GROUP = "spore"
DEFAULT_DIRECTORY = "/var/lib/spore"
LOGIN_UID_MIN = 1000  # UID_MIN in login.defs(5); the role creates its accounts below it
INSTALLED_MARKS = ("identity", "distributed_hosts.yaml")  # a node has only the second before it joins


class Account:
    """The wanted account of the agent, and the one that is installed. An empty `user` or `group` means the default."""

    def __init__(self, request):
        self.request = request
        self.directory = request["dir"]
        marks = [os.path.join(self.directory, name) for name in INSTALLED_MARKS]
        self.mark = next(filter(os.path.exists, marks), None)
        self.owner = pwd.getpwuid(os.stat(self.mark).st_uid) if self.mark else None
        self.owner_group = group_name(os.stat(self.directory).st_gid) if self.mark else None
        # With `-e ansible_become=true`, even the task that asks for the login runs as root.
        login = os.environ.get("SUDO_USER", "root") if request["login"] == "root" else request["login"]
        self.user = request["user"] or (self.owner.pw_name if self.owner else login)
        self.entry = find(pwd.getpwnam, self.user)
        self.keeps_user = self.owner is not None and self.owner == self.entry
        self.group = request["group"] or self._default_group()
        self.is_unchanged = self.keeps_user and self.group == self.owner_group
        self.switches = self.owner is not None and not self.is_unchanged

    def _default_group(self):
        if self.keeps_user:
            return self.owner_group
        return group_name(self.entry.pw_gid) if self.entry else SERVICE_GROUP

    def is_shared(self):
        """Whether the group may use the agent. A login's primary group may contain everybody, as `users` does."""
        if self.is_unchanged and not self.request["group"]:
            return bool(os.stat(self.directory).st_mode & stat.S_IXGRP)
        return bool(self.request["group"]) or self.entry is None or self.is_service(self.entry)

    def is_service(self, entry):
        """Whether the role created an account."""
        has_service_home = os.path.normpath(entry.pw_dir) == os.path.normpath(self.directory)
        return has_service_home and entry.pw_uid < LOGIN_UID_MIN

    def manages_directory(self):
        """Whether the role may set the data directory's owner and mode: it is spore's own, new or an empty volume."""
        if self.directory == DEFAULT_DIRECTORY or not os.path.exists(self.directory):
            return True
        return os.stat(self.directory).st_uid == 0 and set(os.listdir(self.directory)) <= {"lost+found"}

    def home(self, entry):
        return entry.pw_dir if entry else self.directory

    def root(self, entry):
        """Return the root of an agent that runs as `entry`, like `root_of` in node/config/local_host.py."""
        stated = re.sub(r"^~(?=/|$)", lambda _: self.home(entry), self.request["root"] or "files")
        return os.path.join(self.directory, os.path.expanduser(stated))

    def group_ids(self, entry):
        extra = [find(grp.getgrnam, name) for name in self.request["groups"]]
        own = os.getgrouplist(entry.pw_name, entry.pw_gid) if entry else []
        return own + [group.gr_gid for group in extra if group]

    def may_transfer(self, tree):
        """Whether the former account's files in a tree are the agent's. A person has other files, too."""
        is_inside = (tree + "/").startswith(os.path.realpath(self.directory) + "/")
        is_given = self.entry is not None and os.stat(tree).st_uid == self.entry.pw_uid
        return self.is_service(self.owner) or is_inside or is_given


def find(lookup, key):
    try:
        return lookup(key)
    except KeyError:
        return None


def group_name(gid):
    group = find(grp.getgrgid, gid)
    return group.gr_name if group else str(gid)


def group_id(name):
    """Return the id of a group, or None if it does not exist yet."""
    if name.isdigit():
        return int(name)
    group = find(grp.getgrnam, name)
    return group.gr_gid if group else None


def resolve(account):
    """Print the wanted account. `owner` and `launcher` describe the installed account until its files are transferred.

    The root is not accessed, so that a dead file server cannot block the removal of its hosts.
    """
    entry = account.owner or account.entry
    owner = entry.pw_name if entry else account.user
    ids = ",".join(map(str, account.group_ids(entry)))
    launcher = ["setpriv", f"--reuid={owner}", f"--regid={account.owner_group or account.group}"]
    launcher += [f"--groups={ids}" if ids else "--clear-groups"]
    launcher += ["env", "--chdir=/", f"HOME={account.home(entry)}"]
    launcher += [f"{name}={owner}" for name in ("USER", "LOGNAME", "SPORE_USER")]
    resolved = {
        "user": account.user,
        "group": account.group,
        "primary_group": group_name(account.entry.pw_gid) if account.entry else account.group,
        "user_exists": account.entry is not None,
        "group_exists": group_id(account.group) is not None,
        "is_service": account.entry is None or account.is_service(account.entry),
        "shared": account.is_shared(),
        "manages_directory": account.manages_directory(),
        "root": account.root(account.entry),
        "installed": account.owner is not None,
        "switches": account.switches,
        "owner": owner,
        "launcher": launcher,
    }
    print(json.dumps(resolved))


def check(account):
    if account.owner is None:
        check_directory(account)
        check_root(account)
    elif not account.keeps_user:
        check_transfer(account)


def check_directory(account):
    """Check that a user's existing directory can be the data directory as it is."""
    if account.manages_directory():
        return
    status = os.stat(account.directory)
    is_own = account.entry is not None and status.st_uid == account.entry.pw_uid
    is_private = not status.st_mode & (stat.S_IXGRP | stat.S_IXOTH)
    if not is_own or status.st_gid != group_id(account.group) or not (is_private or account.is_shared()):
        sys.exit(
            f"{account.directory} exists, and the role does not change it: set spore_agent_dir to a new directory, "
            f"or give this one to {account.user}:{account.group} with mode {750 if account.is_shared() else 700}"
        )


def check_root(account):
    """Check that the account can write to an existing root. This process then has the account's ids."""
    root = account.root(account.entry)
    if account.entry is None or not os.path.exists(root):
        return
    gid = group_id(account.group)
    os.setgroups(account.group_ids(account.entry))
    os.setgid(account.entry.pw_gid if gid is None else gid)
    os.setuid(account.entry.pw_uid)
    if not os.access(root, os.W_OK | os.X_OK):
        sys.exit(f"{account.user} cannot write to the root {root}: allow that, or set spore_agent_user to its owner")


def check_transfer(account):
    root = account.root(account.owner)
    if root != account.root(account.entry):
        sys.exit(f"the root would move to the home of {account.user}: write `root: {root}` in the hosts file first")
    if not os.path.exists(root):
        return
    if not account.may_transfer(os.path.realpath(root)):
        sys.exit(
            f"the root {root} may contain personal files of {account.owner.pw_name}: "
            f"to give them all to {account.user}, run `{shlex.join(['chown', account.user, root])}` first"
        )
    store = os.path.join(root, ".spore")
    if os.path.exists(store) and os.lstat(store).st_uid == account.owner.pw_uid:
        try:
            os.lchown(store, account.owner.pw_uid, -1)  # changes nothing, but fails under root_squash: exports(5)
        except OSError as error:
            sys.exit(f"owners in {root} cannot be changed from here ({error}): change them on the file server first")


def transfer(account):
    """Change the owner of the former account's files. Their groups and modes stay, so nobody else gains access."""
    mode = 0o750 if account.is_shared() else 0o700
    if not account.keeps_user:
        named = [account.directory, account.root(account.owner), *account.request["opened"]]
        existing = {os.path.realpath(path) for path in named if os.path.isdir(path)}
        trees = set(filter(account.may_transfer, existing))
        transfer_trees(account, [tree for tree in trees if not any(tree.startswith(each + "/") for each in trees)])
    os.chmod(account.directory, mode)
    os.chown(account.directory, account.entry.pw_uid, group_id(account.group))
    os.lchown(account.mark, account.entry.pw_uid, -1)  # last, so that the next run finishes an interrupted transfer


def transfer_trees(account, trees):
    """The store has hard links to watched files. A person keeps each file that also has a name outside the trees."""
    mark = os.lstat(account.mark)
    is_service = account.is_service(account.owner)
    names_seen = collections.Counter()
    for descriptor in open_all(trees):
        status = os.fstat(descriptor)
        if status.st_uid != account.owner.pw_uid or os.path.samestat(status, mark):
            continue
        if not is_service and status.st_nlink > 1 and not stat.S_ISDIR(status.st_mode):
            names_seen[status.st_dev, status.st_ino] += 1
            if names_seen[status.st_dev, status.st_ino] < status.st_nlink:
                continue
        os.chown(f"/proc/self/fd/{descriptor}", account.entry.pw_uid, -1)


def open_all(trees):
    """Yield a descriptor for each entry, without following symlinks. Programs may rename files meanwhile."""
    for tree in trees:
        for _, directories, files, parent in os.fwalk(tree):
            for name in [".", *directories, *files]:
                try:
                    descriptor = os.open(name, os.O_PATH | os.O_NOFOLLOW, dir_fd=parent)
                except FileNotFoundError:
                    continue
                yield descriptor
                os.close(descriptor)


if __name__ == "__main__":
    {"resolve": resolve, "check": check, "transfer": transfer}[sys.argv[1]](Account(json.loads(sys.argv[2])))
