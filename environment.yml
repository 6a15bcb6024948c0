# The programs that the tests need, for a machine without root or Debian:
#     micromamba create -f environment.yml && micromamba run -n taskmq make test
name: taskmq
channels:
  - conda-forge
  - nodefaults
dependencies:
  - python=3.15
  - make
  - git
  - redis-server
  - postgresql
  - mysql-server
  - mysql-client
  - rabbitmq-server
  - nginx
  - nodejs=26
  - curl
  - openssl
  - tini
