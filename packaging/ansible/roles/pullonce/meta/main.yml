galaxy_info:
  role_name: pullonce
  namespace: pullonce
  author: The Pullonce authors
  description: Makes a host a member of a Pullonce farm, and makes its container engines pull through the farm.
  license: Apache-2.0
  min_ansible_version: "2.20"
dependencies: []
