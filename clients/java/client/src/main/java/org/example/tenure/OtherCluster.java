package org.example.tenure;

import org.jspecify.annotations.Nullable;

/** A cluster that has refused a request for another one, which a successor replaces. */
record OtherCluster(long id, boolean isSuccessor) {
  /** Returns null unless the error is such a refusal. */
  static @Nullable OtherCluster of(Json error) {
    Json details = error.first("details");
    Json metadata = details.object("metadata");
    long id = metadata.number("cluster_id", 16);
    if (!details.text("reason").equals("CLUSTER_CHANGED") || id == 0) {
      return null;
    }
    return new OtherCluster(id, metadata.has("successor"));
  }
}
