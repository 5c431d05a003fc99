# A compromised host can return forged results. Results are therefore used only to select among the fixed values in this
# file, and never become part of a path.

pullonce_token_name: "{{ 'server' if inventory_hostname in groups.pullonce_servers else 'agent' }}.token"

# rotate.yml keeps the new tokens here until the rotation is finished. An agent token has the fingerprints of both CAs.
pullonce_successor_dir: "{{ pullonce_token_dir }}/successor"
pullonce_successor_ca: "{{ lookup('ansible.builtin.file', pullonce_successor_dir ~ '/agent.token').split('.')[2] }}"
pullonce_previous_ca: "{{ lookup('ansible.builtin.file', pullonce_successor_dir ~ '/agent.token').split('.')[4] }}"

# The server that runs commands for the whole farm. --limit can exclude a server that is down.
pullonce_first_server: "{{ groups.pullonce_servers | select('in', ansible_play_hosts_all) | first | default('') }}"

pullonce_auto_engines: "{{ ['docker', 'containerd', 'crio', 'podman'] | select('in', pullonce_found_engines.stdout_lines) }}"
pullonce_host_engines: "{{ pullonce_auto_engines if pullonce_engines == 'auto' else pullonce_engines }}"
pullonce_capable_engines: "{{ pullonce_host_engines | intersect(['docker', 'containerd']) }}"

pullonce_proxy_drop_in_path: /etc/systemd/system/docker.service.d/zz-pullonce-proxy.conf

# The plan for Docker's mirror or proxy lists effects only if it restarts Docker. Check mode skips the plan.
pullonce_restarts_docker: "{{ not ansible_check_mode and 'effects' in pullonce_docker_plan.stdout | from_json }}"

pullonce_format: "{{ 'deb' if ansible_facts.pkg_mgr == 'apt' else 'rpm' }}"
pullonce_package_patterns:
  deb: {x86_64: pullonce_*_amd64.deb, aarch64: pullonce_*_arm64.deb}
  rpm: {x86_64: pullonce-*.x86_64.rpm, aarch64: pullonce-*.aarch64.rpm}
pullonce_package_pattern: "{{ pullonce_package_patterns[pullonce_format][ansible_facts.architecture] }}"
pullonce_newest_package: "{{ (pullonce_packages.files | max(attribute='mtime')).path }}" # found on the control node

# Check mode does not copy the package, so the package manager would inspect a missing or outdated file.
pullonce_copy_is_pending: "{{ ansible_check_mode and pullonce_copied is changed }}"

# The package file is left on the host, so that the next run does not have to upload it again.
pullonce_package_copy: /var/cache/pullonce.{{ pullonce_format }}
