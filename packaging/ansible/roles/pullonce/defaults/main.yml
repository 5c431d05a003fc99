# Directory on the control node that contains the .deb or .rpm files. Each host receives the most recently modified file
# for its architecture.
pullonce_package_dir: "{{ role_path }}/../../../../bin"

# Directory on the control node that contains server.token and agent.token. The first run creates it.
pullonce_token_dir: "{{ inventory_dir }}/pullonce-tokens"

# Additional p2pd.yaml settings. They override the settings that the role generates.
pullonce_config: {}

# Additional settings for servers only. They are merged into pullonce_config. Lists are replaced, not appended to.
pullonce_server_config: {}

# Secret files that the configuration refers to, as a map from file names to contents. The role writes them to
# /etc/p2pd/credentials.
pullonce_secret_files: {}

# Images to keep cached on all hosts, including hosts that join later. When a tag changes, the hosts download the new
# image. See docs/rollouts.md.
pullonce_warm_keep: []

# Directory to which each server backs up the farm every day. Its parent must exist. See docs/offline.md.
pullonce_backup_dir: ""

# The host's zone, such as a data center.
pullonce_zone: ""

# Container engines to configure: a list that contains any of docker, containerd, podman and crio. The value auto
# selects Podman if it is installed, and the other engines if they are running.
pullonce_engines: auto

# Whether the engines can push and pull hosted images, such as farm.internal:5000/team/web. null keeps the host's current
# setting. See docs/hosted.md.
pullonce_hosted: null

# The farm's users, as a map from names to passwords. A user whose password is null is removed. Other users are kept.
pullonce_users: {}

# The document for p2pctl user permissions, as a map. null keeps the farm's current permissions.
pullonce_permissions: null

# Whether engines and builders inside the host's containers can pull through its node, on port 5020. See docs/ci.md.
pullonce_containers: false

# Whether Docker uses the registry proxy, which lets it pull private images through the farm. Changing this setting
# restarts Docker. null keeps the host's current setting. See docs/docker-proxy.md.
pullonce_docker_proxy: null

# Whether the role may restart Docker when it has containers or belongs to a swarm. Docker needs a restart when its proxy
# is enabled, changed or removed. Docker 29.0 to 29.2 also need one when the mirror changes. See docs/ansible.md.
pullonce_allow_docker_restart: false

# Whether to run p2pengine, which is required for p2pctl warm --engine. It has access to the container engine's socket,
# which is equivalent to root access. null keeps the host's current setting.
pullonce_p2pengine: null

# Whether Docker or containerd mounts layers that the servers have already unpacked. Changing this setting restarts the
# engine. null keeps the host's current setting. See docs/fast-start.md.
pullonce_fast_start: null
# Whether fast start also downloads the original layers (keep or skip). skip makes pulls faster, but breaks docker save
# and docker push. Changing this setting restarts the engine.
pullonce_original_layers: null

# Whether to drain the node before rebooting or removing it. A server cannot be drained in a farm with fewer than three
# servers.
pullonce_drain: true

# Whether tokens.yml restores pushed images, pins and users from the old catalog after replacing the tokens.
pullonce_restore: true

# URL of the node's admin API. The role connects to it from the managed host.
pullonce_admin_url: http://127.0.0.1:5080

# Number of times to retry the readiness check, at 2-second intervals. A new server is not ready until it has replicated
# all pushed images.
pullonce_ready_retries: 150
