/** The types that several modules use. Only the type checker reads this file. */

type Action = import("./lib/actions.js").Action;
type Attempt = import("./lib/actions.js").Attempt;
type Child = import("./lib/dom.js").Child;
type Cluster = import("./lib/cluster.js").Cluster;
type Condition = import("./lib/problems.js").Condition;
type Context = import("./main.js").Context;
type Draft = import("./lib/drafts.js").Draft;
type Health = import("./lib/health.js").Health;
type Host = import("./lib/hosts.js").Host;
type Inventory = import("./lib/inventory.js").Inventory;
type Kind = import("./lib/parts.js").Kind;
type Permission = import("./lib/permissions.js").Permission;
type Requests = import("./lib/task.js").Requests;
type Result = import("./lib/search.js").Result;
type Scope = import("./lib/keys.js").Scope;
type Service = import("./lib/registry.js").Service;
type Page<T> = import("./main.js").Page<T>;
