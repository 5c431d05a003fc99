- name: Check Ansible's configuration
  ansible.builtin.import_tasks: guard.yml

- name: Take the node out of service
  ansible.builtin.import_tasks: drain.yml
  vars:
    pullonce_drain_codes: [0, 4] # 4 means that p2pd is not running, so the node is already out of service

- name: Reboot
  ansible.builtin.reboot:
    reboot_command: systemctl reboot

- name: Wait for the node
  ansible.builtin.import_tasks: ready.yml
