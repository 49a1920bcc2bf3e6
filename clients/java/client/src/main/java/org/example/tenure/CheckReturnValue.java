package org.example.tenure;

/** Marks a method that only returns a copy. Error Prone recognises the annotation by its name. */
@interface CheckReturnValue {}
