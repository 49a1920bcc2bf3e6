//! Generates docs/reference/permissions.md from the server's table of methods.

use tenured::methods::{Access, Audit, Method, Rpc};

const INTRODUCTION: &str = "\
# Permissions by method

*Generated from `server/src/methods/table.rs`. Do not edit.*

This page lists what a caller needs while [authentication](../operations/security.md) is enabled. The rules are the
same over gRPC, JSON, WebSockets and the multiplexer.

To read or write a *name* is to have that permission for the keys of the lock, election or service.
For example, `tenure grant alice lock billing` lets alice read and write the name `billing`.

The audit log records every denial. The last column says when it records other calls.
";

pub fn page() -> String {
    let mut rpcs = Rpc::ALL.to_vec();
    rpcs.sort_by_key(|rpc| rpc.signature().service);

    let mut page = INTRODUCTION.to_owned();
    for service in rpcs.chunk_by(|a, b| a.signature().service == b.signature().service) {
        page += &format!("\n## {}\n\n", service[0].signature().service);
        page += "| method | required | audited |\n|---|---|---|\n";
        page.extend(service.iter().map(|rpc| row(Method::of(*rpc))));
    }
    page
}

fn row(method: &Method) -> String {
    let required = match method.access {
        Access::Anyone => "nothing",
        Access::User => "any user",
        Access::Root => "the role `root`",
        Access::Backup => "the role `tenure:backup`",
        Access::Operator(text) => &format!("the role `tenure:operator`, and {text}"),
        Access::Permission(text) => text,
    };
    let audited = match method.audit {
        _ if method.rpc == Rpc::MultiplexerRun => "by call",
        Audit::Admin => "always",
        Audit::Session | Audit::Acquisition => {
            "for another user's session, or with `--audit-log-calls writes`"
        }
        Audit::Write => "with `--audit-log-calls writes`",
        Audit::Read => "with `--audit-log-calls all`",
    };
    format!("| `{}` | {required} | {audited} |\n", method.rpc.signature().name)
}
