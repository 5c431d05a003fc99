- name: Drain the node
  ansible.builtin.command: p2pctl node drain
  register: pullonce_drained
  changed_when: pullonce_drained.rc == 0
  failed_when: pullonce_drained.rc not in pullonce_drain_codes
  when: pullonce_drain | bool
