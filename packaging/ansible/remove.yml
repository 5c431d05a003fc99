# Removes Pullonce and its data from the hosts selected with --limit.

- name: Remove hosts from the farm, one at a time
  hosts: pullonce_agents:pullonce_servers
  serial: 1
  any_errors_fatal: true
  become: true
  gather_facts: false
  tasks:
    - name: Check that hosts were selected explicitly
      ansible.builtin.assert:
        that: ansible_limit is defined
        fail_msg: Specify the hosts to remove with --limit.
        quiet: true

    - name: Remove the host
      ansible.builtin.import_role:
        name: pullonce
        tasks_from: remove
