- name: Detect the architecture and package manager
  ansible.builtin.setup:
    gather_subset: ["!all", "!min", platform, pkg_mgr]
  when: ansible_facts.pkg_mgr is not defined or ansible_facts.architecture is not defined
