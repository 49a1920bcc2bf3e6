/** Returns `{ ...first, ...second }`. In Node 20, a spread that adds properties takes many times as long. */
export function merge<A extends object, B extends object>(first: A, second: B): A & B {
  return Object.assign({}, first, second);
}
