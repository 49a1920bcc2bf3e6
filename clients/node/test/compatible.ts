// Types with which the script `compare` checks the declarations against those of a release.

/** Compiles only if `From` can be used as `To`. */
export type Assignable<From extends To, To> = From;

/** The members that are missing or accept less. Assignability ignores both for options and methods. */
export type BrokenMembers<Old, New> = {
  [Name in keyof Old & string]: Name extends keyof New
    ? Accepts<Callable<Old[Name]>, Callable<New[Name]>> extends true
      ? never
      : Name
    : Name;
}[keyof Old & string];

type Accepts<Old, New> = [Old, New] extends [
  (...args: infer Before) => unknown,
  (...args: infer After) => unknown,
]
  ? ((...args: After) => void) extends (...args: Before) => void
    ? [KeysOf<Before[number]>] extends [KeysOf<After[number]>]
      ? true
      : false
    : false
  : true;

type Callable<Member> = Member extends new (...args: infer Args) => unknown
  ? (...args: Args) => void
  : Member;

type KeysOf<Union> = Union extends object ? keyof Union : never;
