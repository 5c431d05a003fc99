pullonce_token_name: "{{ 'server' if inventory_hostname in groups.pullonce_servers else 'agent' }}.token"

pullonce_host_engines: "{{ pullonce_found_engines.stdout_lines if pullonce_engines == 'auto' else pullonce_engines }}"
pullonce_capable_engines: "{{ pullonce_host_engines | intersect(['docker', 'containerd']) }}"

pullonce_format: "{{ 'deb' if ansible_facts.pkg_mgr == 'apt' else 'rpm' }}"
pullonce_deb_architectures: {x86_64: amd64, aarch64: arm64}
pullonce_package_patterns:
  deb: pullonce_*_{{ pullonce_deb_architectures[ansible_facts.architecture] }}.deb
  rpm: pullonce-*.{{ ansible_facts.architecture }}.rpm
pullonce_package_pattern: "{{ pullonce_package_patterns[pullonce_format] }}"

# The copy stays on the host, so that the next run need not send it again.
pullonce_package_copy: /var/cache/pullonce.{{ pullonce_format }}
