- name: Check Ansible's configuration
  ansible.builtin.import_tasks: guard.yml

- name: Check that the rotation can run
  ansible.builtin.assert:
    that: not ansible_check_mode and pullonce_first_server != ''
    fail_msg: Run this playbook without --check, and include at least one server.
    quiet: true

# A server must not restart while another one is still recovering.
- name: Wait for the node
  ansible.builtin.import_tasks: ready.yml

- name: Generate the successor tokens
  ansible.builtin.import_tasks: init.yml
  vars:
    pullonce_token_command: token rotate
    pullonce_token_source: "{{ pullonce_successor_dir }}"
  when: (pullonce_successor_dir ~ '/server.token') is not file
  run_once: true # noqa: run-once[task]

- name: Ask the node for its CA
  ansible.builtin.uri:
    url: "{{ pullonce_admin_url }}/v1/node"
    use_proxy: false
  register: pullonce_node

# Tokens that succeed any other CA would move the host to a new farm.
- name: Check that the successor tokens belong to this farm
  ansible.builtin.assert:
    that: pullonce_node.json.trust.ca in [pullonce_successor_ca, pullonce_previous_ca]
    fail_msg: >-
      This host does not belong to the farm that created the tokens in {{ pullonce_successor_dir }}. If they remain from
      an abandoned rotation, delete that directory.
    quiet: true
