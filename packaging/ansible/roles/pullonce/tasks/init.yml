# Writes two new tokens to pullonce_token_source. They are generated on a server, so the control node does not need
# p2pctl.
- name: Run p2pctl init
  ansible.builtin.command: p2pctl init -o json
  delegate_to: "{{ groups.pullonce_servers | first }}" # run_once alone could choose an agent
  register: pullonce_init
  changed_when: false
  no_log: true

- name: Create the token directory
  ansible.builtin.file:
    path: "{{ pullonce_token_source }}"
    state: directory
    mode: "0700"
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
