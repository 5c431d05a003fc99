- name: Check Ansible's configuration
  ansible.builtin.import_tasks: guard.yml

- name: Ask the node whether the rotation is open
  ansible.builtin.uri:
    url: "{{ pullonce_admin_url }}/v1/node"
    use_proxy: false
  register: pullonce_node

- name: Check that the node has switched
  ansible.builtin.assert:
    that: pullonce_node.json.trust.ca == pullonce_successor_ca
    fail_msg: This host does not use its new token. Run the whole playbook.
    quiet: true

# An agent that has just switched needs a few seconds to get its certificate.
- name: Retire the old tokens
  ansible.builtin.command: p2pctl token finish
  when: inventory_hostname == pullonce_first_server and pullonce_node.json.trust.rotation is defined
  register: pullonce_finished
  until: pullonce_finished.rc == 0
  retries: 5
  delay: 3
  changed_when: true

- name: Wait until the node rejects the old tokens
  ansible.builtin.uri:
    url: "{{ pullonce_admin_url }}/v1/node"
    use_proxy: false
  register: pullonce_node
  until: pullonce_node.status == 200 and pullonce_node.json.trust.rotation is not defined
  retries: "{{ pullonce_ready_retries }}"
  delay: 2

# Moving server.token completes the rotation. Until then, the next run needs both files to resume.
- name: Replace the old tokens on the control node
  ansible.builtin.shell: cp -p agent.token .. && mv server.token .. && cd .. && rm -r successor
  args:
    chdir: "{{ pullonce_successor_dir }}"
  changed_when: true
  delegate_to: localhost
  become: false
  run_once: true # noqa: run-once[task]
