- name: Check Ansible's configuration
  ansible.builtin.import_tasks: guard.yml

- name: Gather facts
  ansible.builtin.import_tasks: facts.yml

- name: Undo fast start
  ansible.builtin.import_tasks: undo_fast_start.yml

- name: Remove the registry proxy configuration
  ansible.builtin.import_tasks: undo_proxy.yml

- name: Check whether the package is installed
  ansible.builtin.stat:
    path: /usr/bin/p2pctl
    get_checksum: false
  register: pullonce_program

# The package's removal script also drains the node, but ignores failures. These tasks delete the node's data, so they
# must stop if draining fails.
- name: Take the node out of service
  ansible.builtin.import_tasks: drain.yml
  vars:
    # Exit code 4 means that p2pd is not running. It is an error on a server, which may have the only copy of a pushed
    # image.
    pullonce_drain_codes: "{{ [0] if inventory_hostname in groups.pullonce_servers else [0, 4] }}"
  when: pullonce_program.stat.exists

# If Docker is stopped or uninstalled, the command would fail to reload it. The package removes the mirror in that case.
- name: Remove Docker's mirror, with a restart if necessary
  ansible.builtin.shell:
    cmd: if systemctl --quiet is-active docker.service; then p2pctl setup docker --undo --yes; fi
    stdin: "no"
    removes: /etc/docker/pullonce-undo.json
  when: pullonce_program.stat.exists and pullonce_allow_docker_restart | bool

# The package's removal script removes the mirror from each engine's configuration.
- name: Purge the .deb
  ansible.builtin.apt:
    name: pullonce
    state: absent
    purge: true
  when: pullonce_format == 'deb'

- name: Remove the .rpm
  ansible.builtin.dnf:
    name: pullonce
    state: absent
  when: pullonce_format == 'rpm'

- name: Delete the remaining files
  ansible.builtin.file:
    path: "{{ item }}"
    state: absent
  loop:
    - /etc/p2pd
    - /var/lib/p2pd
    - "{{ pullonce_package_copy }}"
