# Sets pullonce_is_new. Readiness alone is not enough, because a node without a token becomes ready as a standalone
# farm.
- name: Check Ansible's configuration
  ansible.builtin.import_tasks: guard.yml

- name: Check whether the node is ready
  ansible.builtin.uri:
    url: "{{ pullonce_admin_url }}/readyz"
    use_proxy: false
  register: pullonce_probe
  failed_when: false
  check_mode: false

- name: Look for the host's token
  ansible.builtin.stat:
    path: /etc/p2pd/token
    get_checksum: false
  register: pullonce_old_token

- name: Record whether the host is new
  ansible.builtin.set_fact:
    pullonce_is_new: "{{ pullonce_probe.status != 200 or pullonce_old_token.stat.size | default(0) == 0 }}"
