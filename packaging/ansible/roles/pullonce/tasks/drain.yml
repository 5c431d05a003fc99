- name: Drain the node
  ansible.builtin.command: p2pctl node drain
  register: pullonce_drained
  changed_when: pullonce_drained.rc == 0
  failed_when: pullonce_drained.rc not in [0, 4] # 4: p2pd does not run, so the farm does without it already
  when: pullonce_drain | bool
