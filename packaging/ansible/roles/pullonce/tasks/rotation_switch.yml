- name: Check Ansible's configuration
  ansible.builtin.import_tasks: guard.yml

- name: Give the node its successor token
  ansible.builtin.import_tasks: switch_token.yml
  vars:
    pullonce_token_source: "{{ pullonce_successor_dir }}"

- name: Wait for the node
  ansible.builtin.import_tasks: ready.yml
