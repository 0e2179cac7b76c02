// The types that tie a client to the signatures of a cluster. `fdn schema --format typescript` writes an `Api`.

export interface Signature {
  input: unknown;
  result: unknown;
}

export interface Api {
  services: Record<string, Signature>;
  /** The services with a streamed reply. `result` is one item. */
  streams: Record<string, Signature>;
  tasks: Record<string, Signature>;
  actors: Record<string, Record<string, Signature>>;
  /** A union with one member for each declared or subscribed pattern. */
  events: { subject: string; payload: unknown };
}

// biome-ignore lint/suspicious/noExplicitAny: a handler without a schema annotates its input itself
export type Unchecked = any;

/** The input and the options. The input is optional if it may be undefined. */
export type Arguments<Input, Options> = undefined extends Input
  ? [input?: Input, options?: Options]
  : [input: Input, options?: Options];

/** The handler of a name. A name without a signature takes any input. */
export type Handler<Signatures, Name, Context> = string extends keyof Signatures
  ? (input: Unchecked, context: Context) => unknown
  : Name extends keyof Signatures
    ? Signatures[Name] extends Signature
      ? (
          input: Signatures[Name]["input"],
          context: Context,
        ) => Signatures[Name]["result"] | Promise<Signatures[Name]["result"]>
      : never
    : (input: Unchecked, context: Context) => unknown;

type Matching<Events, Subject> = Events extends { subject: infer Pattern; payload: infer Payload }
  ? Subject extends Pattern
    ? Payload
    : never
  : never;

/** The payload that the declaration or the subscribers of a subject expect. */
export type PayloadOf<A extends Api, Subject> = [Matching<A["events"], Subject>] extends [never]
  ? unknown
  : Matching<A["events"], Subject>;
