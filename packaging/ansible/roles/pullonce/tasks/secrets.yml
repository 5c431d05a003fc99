- name: Check the names of the secret files
  ansible.builtin.assert:
    that: pullonce_secret_files is mapping and pullonce_secret_files | select('search', '/') | list == []
    fail_msg: pullonce_secret_files must map file names, without a directory, to their contents.
    quiet: true

- name: Create the directory for secret files
  ansible.builtin.file:
    path: /etc/p2pd/credentials
    state: directory
    owner: root
    group: p2pd
    mode: "2750" # the package sets this mode whenever p2pd starts

# A change restarts p2pd, because it reads some secrets, such as admin.token_file, only at startup.
- name: Write the secret files
  ansible.builtin.copy:
    content: "{{ pullonce_secret_files[item] }}"
    dest: /etc/p2pd/credentials/{{ item }}
    owner: root
    group: p2pd
    mode: "0640"
  loop: "{{ pullonce_secret_files | list }}"
  register: pullonce_secrets
  diff: false
  no_log: true
