# An application's image. `tenure` is linked statically, so it runs on any base image.
FROM busybox:1
COPY --from=tenure /usr/local/bin/tenure /usr/local/bin/
USER 65534
ENTRYPOINT ["tenure", "elect", "app", "--"]
CMD ["sh", "-c", "while echo \"working in epoch $TENURE_EPOCH\"; do sleep 5; done"]
