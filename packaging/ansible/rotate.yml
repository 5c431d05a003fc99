# Rotates the tokens while the farm keeps running. If the playbook fails, run it again: it resumes with the same new
# tokens. After a compromise, use tokens.yml instead.

- name: Create the new tokens
  hosts: pullonce_servers:pullonce_agents
  any_errors_fatal: true
  become: true
  gather_facts: false
  tasks:
    - name: Prepare the rotation
      ansible.builtin.import_role:
        name: pullonce
        tasks_from: rotation_prepare

- name: Switch the servers, one at a time
  hosts: pullonce_servers
  serial: 1
  any_errors_fatal: true
  become: true
  gather_facts: false
  tasks:
    - name: Switch the host
      ansible.builtin.import_role:
        name: pullonce
        tasks_from: rotation_switch

- name: Switch the agents in batches
  hosts: pullonce_agents:!pullonce_servers
  serial: "{{ pullonce_batch | default('25%') }}"
  any_errors_fatal: true
  become: true
  gather_facts: false
  tasks:
    - name: Switch the host
      ansible.builtin.import_role:
        name: pullonce
        tasks_from: rotation_switch

- name: Retire the old tokens
  hosts: pullonce_servers:pullonce_agents
  any_errors_fatal: true
  become: true
  gather_facts: false
  tags: finish
  tasks:
    - name: Finish the rotation
      ansible.builtin.import_role:
        name: pullonce
        tasks_from: rotation_finish
