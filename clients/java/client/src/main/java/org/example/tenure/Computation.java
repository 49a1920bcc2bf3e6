package org.example.tenure;

/** Code that runs under a grant and has a result. */
@FunctionalInterface
public interface Computation<T, E extends Exception> {
  T call(Held held) throws E, InterruptedException;
}
