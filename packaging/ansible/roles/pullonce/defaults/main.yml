# The directory on the control node with the .deb or .rpm files. Each host gets the newest file for its architecture.
pullonce_package_dir: "{{ role_path }}/../../../../bin"

# The directory on the control node with server.token and agent.token. The first run creates it.
pullonce_token_dir: "{{ inventory_dir }}/pullonce-tokens"

# Further keys of p2pd.yaml. They override the keys that the role sets.
pullonce_config: {}

# Further keys for the servers. They are merged into pullonce_config; a list replaces a list.
pullonce_server_config: {}

# Images that stay in the caches of all present and future hosts, and follow their tags. See docs/rollouts.md.
pullonce_warm_keep: []

# The host's zone, such as a data center.
pullonce_zone: ""

# A list of docker, containerd, podman and crio. auto stands for Podman if it is installed, and the other engines if they run.
pullonce_engines: auto

# Whether engines and builders inside the host's containers can pull through its node, on port 5020. See docs/ci.md.
pullonce_containers: false

# Whether Docker pulls through the registry proxy, which brings private images through the farm. A change restarts Docker.
# See docs/docker-proxy.md. null leaves it as it is.
pullonce_docker_proxy: null

# Whether the role may restart Docker 29.0 to 29.2 when it has containers or belongs to a swarm. These versions cannot reload
# safely, so adding or removing the mirror requires a restart. See docs/docker.md.
pullonce_allow_docker_restart: false

# Whether p2pengine runs, which p2pctl warm --engine needs. It has the socket of the engine, and so the rights of root.
# null leaves it as it is.
pullonce_p2pengine: null

# Whether Docker or containerd mounts layers that the servers have unpacked. A change restarts the engine. See docs/fast-start.md.
# null leaves it as it is.
pullonce_fast_start: null
# With fast start: keep or skip. skip makes pulls faster, and breaks docker save and docker push. A change restarts the engine.
pullonce_original_layers: null

# Whether a reboot or a removal first drains the node. A server cannot drain in a farm with fewer than three servers.
pullonce_drain: true

# Whether tokens.yml carries pushed images, pins and users over from the old catalog.
pullonce_restore: true

# The node's admin API, as the host itself reaches it.
pullonce_admin_url: http://127.0.0.1:5080

# How often the role checks whether a node is ready, with pauses of 2 s. A new server first copies all pushed images.
pullonce_ready_retries: 150
