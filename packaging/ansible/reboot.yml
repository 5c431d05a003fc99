# Drains and reboots the hosts. The playbook stops if any host fails to drain or does not become ready again.

- name: Reboot the servers, one at a time
  hosts: pullonce_servers
  serial: 1
  any_errors_fatal: true
  become: true
  gather_facts: false
  tasks:
    - name: Reboot the host
      ansible.builtin.include_role:
        name: pullonce
        tasks_from: reboot

- name: Reboot the agents in batches
  hosts: pullonce_agents:!pullonce_servers
  serial: "{{ pullonce_batch | default('25%') }}"
  any_errors_fatal: true
  become: true
  gather_facts: false
  tasks:
    - name: Reboot the host
      ansible.builtin.include_role:
        name: pullonce
        tasks_from: reboot
