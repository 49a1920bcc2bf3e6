package org.example.tenure;

import java.util.Map;

/** An instance of a service, with its first endpoint. Without one, the host is empty. */
public record Instance(
    String service,
    String id,
    String host,
    int port,
    String protocol,
    Map<String, String> labels,
    String version,
    String zone,
    int weight) {}
