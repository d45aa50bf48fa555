"""Lets joined sites host the first site's shards. docs/design/failures.md#hosted-shards explains the steps.

The first site publishes a *placement*, which has an *assignment* for each shard that is not at the first site. A host
reports how far it is with its assignments, and a hosted shard merges only while it has a *lease*. These messages are
defined in csrc/diloco/wire/control_messages.h.

`placer`, `assigned_shard` and `spread` decide at the first site, and `host` at a joined one. They are pure, as the
modules of `core` are. `first_site_shell` and `host_shell` carry their actions out, with the help of the other modules.
"""
