# Configuration of p2pd. Without any setting, the node mirrors Docker Hub on 127.0.0.1:5000, as a farm of one host.
#
# After a change: sudo p2pctl config check && sudo systemctl restart p2pd
# All keys: /usr/share/doc/pullonce/configuration.md

# The farm to join: some of its hosts. They may be down, and a host may name itself, so that all hosts can have the same file.
#join: ["10.0.0.11", "10.0.0.12", "10.0.0.13"]

# With join, the farm waits for three servers before it takes pushes, pins and users. A smaller farm says how many it has.
#catalog: {expect: 1}

# The token makes this host a server or an agent of its farm. `p2pctl init` makes both tokens, and `p2pctl join` writes the
# file. While it is empty and join is not set, the node is the only server of its own farm.
trust: {token_file: /etc/p2pd/token}

# Registries to mirror beside the well-known ones in builtin_upstreams. Add only registries that you trust.
#upstreams:
#  registry.example.com: {}
#  111122223333.dkr.ecr.eu-west-1.amazonaws.com: {}
#  example.azurecr.io: {}

# Another place for the data, not below /home or /tmp. Create it first: sudo install -d -m 750 -o p2pd -g p2pd /srv/p2pd
#data_dir: /srv/p2pd

# Another port for the registry, if a service of this host has 5000. Choose it before p2pctl join or setup.
#registry: {listen: ["127.0.0.1:5001"]}

# Disk space for cached layers.
#cache: {max_size: 20%, min_free: 20%}
