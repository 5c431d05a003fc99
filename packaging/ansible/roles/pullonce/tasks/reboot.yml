- name: Take the node out of service
  ansible.builtin.import_tasks: drain.yml

- name: Reboot
  ansible.builtin.reboot:
    reboot_command: systemctl reboot

- name: Wait for the node
  ansible.builtin.import_tasks: ready.yml
