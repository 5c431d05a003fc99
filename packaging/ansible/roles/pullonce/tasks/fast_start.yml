- name: Check that the host's engine supports fast start
  ansible.builtin.assert:
    that: pullonce_capable_engines | length == 1
    fail_msg: Fast start requires either Docker or containerd, but not both. Check pullonce_engines.
    quiet: true

# The first run restarts the engine, and fails if Docker has running containers.
- name: Enable fast start
  ansible.builtin.command:
    cmd: >-
      p2pctl setup {{ pullonce_capable_engines | first }} --fast-start -o json
      {{ ('--original-layers=' ~ pullonce_original_layers) if pullonce_original_layers else '' }}
    stdin: "no"
  register: pullonce_setup
  changed_when: pullonce_setup.rc == 0 and (pullonce_setup.stdout | from_json).changed
