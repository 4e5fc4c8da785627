# Three servers on one machine, to try a cluster.
#
#   docker compose -f packaging/compose.yml up --build
#   KVRAFT_ENDPOINTS=127.0.0.1:2379,127.0.0.1:2381,127.0.0.1:2383 kvraft status -w simple
name: kvraft

x-server: &server
  image: kvraft
  pull_policy: never
  restart: on-failure
  environment:
    ETCD_LISTEN_PEER_URLS: http://0.0.0.0:2380
    ETCD_INITIAL_CLUSTER: a=http://a:2380,b=http://b:2380,c=http://c:2380
    ETCD_INITIAL_CLUSTER_TOKEN: compose
    # A server with an empty or damaged volume replaces its old member.
    ETCD_AUTO_REJOIN: "true"

services:
  a:
    <<: *server
    # Here only: several services that build the same image get in each other's way.
    build:
      context: ..
      dockerfile: packaging/Dockerfile
    command:
      - etcd
      - --name=a
      - --advertise-client-urls=http://a:2379
      - --initial-advertise-peer-urls=http://a:2380
    ports: ["127.0.0.1:2379:2379"]
    volumes: ["data-a:/var/lib/kvraft"]
  b:
    <<: *server
    command:
      - etcd
      - --name=b
      - --advertise-client-urls=http://b:2379
      - --initial-advertise-peer-urls=http://b:2380
    ports: ["127.0.0.1:2381:2379"]
    volumes: ["data-b:/var/lib/kvraft"]
  c:
    <<: *server
    command:
      - etcd
      - --name=c
      - --advertise-client-urls=http://c:2379
      - --initial-advertise-peer-urls=http://c:2380
    ports: ["127.0.0.1:2383:2379"]
    volumes: ["data-c:/var/lib/kvraft"]

# Compose takes a name of one letter for a drive of Windows.
volumes:
  data-a:
  data-b:
  data-c:
