# Copies the host's token from the pullonce_token_source directory.
- name: Copy the host's token
  ansible.builtin.copy:
    src: "{{ pullonce_token_source }}/{{ pullonce_token_name }}"
    dest: /etc/p2pd/token
    owner: root
    group: p2pd
    mode: "0640"
  diff: false
  register: pullonce_token_file
