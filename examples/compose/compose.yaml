# One member, and an application of which one replica works at a time. See docs/operations/installing.md.
name: tenure-single

services:
  tenure:
    image: tenure
    environment:
      ALLOW_NONE_AUTHENTICATION: "yes"
      TENURE_ADVERTISE_CLIENT_URLS: http://tenure:2379
    # There is no authentication, so only this machine may reach the port.
    ports: ["127.0.0.1:2379:2379"]
    volumes: ["data:/var/lib/tenure"]
    read_only: true
    cap_drop: [ALL]
    restart: unless-stopped

  app:
    image: tenure-app
    environment:
      TENURE_ENDPOINTS: tenure:2379
    deploy:
      replicas: 2
    # Also stops the application first, so that its leader can resign.
    depends_on: [tenure]
    # `tenure elect` exits when its term ends. The restart makes it a candidate again.
    restart: unless-stopped

volumes:
  data:
