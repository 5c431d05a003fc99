# Generates two tokens with the subcommand in pullonce_token_command, and writes them to pullonce_token_source. The
# command runs on a server, so the control node does not need p2pctl.
- name: Generate the tokens on a server
  ansible.builtin.command: p2pctl {{ pullonce_token_command }} -o json
  delegate_to: "{{ pullonce_first_server or groups.pullonce_servers | first }}" # run_once alone could choose an agent
  register: pullonce_init
  changed_when: false
  failed_when: false
  no_log: true

- name: Check that the tokens were generated
  ansible.builtin.assert:
    that: pullonce_init.rc == 0
    fail_msg: "{{ pullonce_init.stderr | default('') }}"
    quiet: true

- name: Create the token directory
  ansible.builtin.file:
    path: "{{ pullonce_token_source }}"
    state: directory
    mode: "0700"
  delegate_to: localhost
  become: false

- name: Save the old and new CA certificates
  ansible.builtin.copy:
    content: "{{ (pullonce_init.stdout | from_json).ca_bundle }}"
    dest: "{{ pullonce_token_source }}/ca-bundle.pem"
    mode: "0644"
  when: "'ca_bundle' in pullonce_init.stdout | from_json"
  delegate_to: localhost
  become: false

# Write server.token last, because later runs assume that both tokens exist if this file does.
- name: Save the tokens on the control node
  ansible.builtin.copy:
    content: "{{ (pullonce_init.stdout | from_json)[item ~ '_token'] }}\n"
    dest: "{{ pullonce_token_source }}/{{ item }}.token"
    mode: "0600"
  loop: [agent, server]
  delegate_to: localhost
  become: false
  no_log: true
