# Three members, and an application of which one replica works at a time. See docs/operations/installing.md.
name: tenure-cluster

x-member: &member
  image: tenure
  read_only: true
  cap_drop: [ALL]
  restart: unless-stopped

x-environment: &environment
  ALLOW_NONE_AUTHENTICATION: "yes"
  TENURE_INITIAL_CLUSTER: m1=http://m1:2380,m2=http://m2:2380,m3=http://m3:2380
  TENURE_ENDPOINTS: m1:2379,m2:2379,m3:2379

services:
  m1:
    <<: *member
    environment:
      <<: *environment
      TENURE_NAME: m1
      TENURE_ADVERTISE_CLIENT_URLS: http://m1:2379
      TENURE_INITIAL_ADVERTISE_PEER_URLS: http://m1:2380
    # There is no authentication, so only this machine may reach the ports.
    ports: ["127.0.0.1:2379:2379"]
    volumes: ["m1:/var/lib/tenure"]

  m2:
    <<: *member
    environment:
      <<: *environment
      TENURE_NAME: m2
      TENURE_ADVERTISE_CLIENT_URLS: http://m2:2379
      TENURE_INITIAL_ADVERTISE_PEER_URLS: http://m2:2380
    ports: ["127.0.0.1:2389:2379"]
    volumes: ["m2:/var/lib/tenure"]

  m3:
    <<: *member
    environment:
      <<: *environment
      TENURE_NAME: m3
      TENURE_ADVERTISE_CLIENT_URLS: http://m3:2379
      TENURE_INITIAL_ADVERTISE_PEER_URLS: http://m3:2380
    ports: ["127.0.0.1:2399:2379"]
    volumes: ["m3:/var/lib/tenure"]

  app:
    image: tenure-app
    environment:
      TENURE_ENDPOINTS: m1:2379,m2:2379,m3:2379
    deploy:
      replicas: 2
    # Also stops the application first, so that its leader can resign.
    depends_on: [m1, m2, m3]
    # `tenure elect` exits when its term ends. The restart makes it a candidate again.
    restart: unless-stopped

volumes:
  m1:
  m2:
  m3:
