# Configuration of p2pd. By default, the node runs as a single-host farm and mirrors Docker Hub on 127.0.0.1:5000.
#
# To apply changes: sudo p2pctl config check && sudo systemctl restart p2pd
# Reference: /usr/share/doc/pullonce/configuration.md

# Addresses of a few hosts in the farm to join. They do not have to be running yet. The list can include this host, so
# you can use the same file on every host.
#join: ["10.0.0.11", "10.0.0.12", "10.0.0.13"]

# If join is set, the farm waits for three servers before you can push images, pin tags or add users. If you have fewer
# servers, specify how many.
#catalog: {expect: 1}

# The token determines whether this host is a server or an agent. `p2pctl init` generates both tokens, and `p2pctl join`
# writes the token file. If the file is empty and join is not set, the node runs as a standalone server.
trust: {token_file: /etc/p2pd/token}

# Registries to mirror in addition to those in builtin_upstreams. Add only registries that you trust.
# `p2pctl setup --registry HOST` adds an entry, and creates this section at the end of the file if it is missing.
#upstreams:
#  registry.example.com: {}
#  111122223333.dkr.ecr.eu-west-1.amazonaws.com: {}
#  example.azurecr.io: {}

# Custom data directory. It must not be under /home or /tmp. Create it first:
# sudo install -d -m 750 -o p2pd -g p2pd /srv/p2pd
#data_dir: /srv/p2pd

# Change the registry port if another service on this host uses port 5000. Do this before you run `p2pctl join` or
# `p2pctl setup`.
#registry: {listen: ["127.0.0.1:5001"]}

# Disk space limits: the maximum cache size, and the amount of space to keep free.
#cache: {max_size: 20%, min_free: 20%}
