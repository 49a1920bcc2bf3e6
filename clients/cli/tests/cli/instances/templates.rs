//! Tests the selection of instances by tag in templates.

use std::fs;

use tempfile::TempDir;

use super::Registry;
use super::daemon::Daemon;
use crate::fixture::running::until;
use crate::fixture::single::printed;

const LIST: &str = "
- {service: web, id: a, port: 80, tags: [canary, admin]}
- {service: web, id: b, port: 81, version: '2.1', weight: 0}
- {service: admin.web, id: c, port: 82}";

/// A registry with the instances of [`LIST`], and a directory for a template and its output.
struct Setup {
    daemon: Daemon,
    registry: Registry,
    home: TempDir,
}

impl Setup {
    fn start() -> Setup {
        let registry = Registry::start();
        let daemon = Daemon::start(&registry, LIST, "");
        registry.wait_for("admin.web", "routable", true);
        Setup { daemon, registry, home: tempfile::tempdir().unwrap() }
    }

    /// Writes a template that lists the IDs of `selection`, and returns the command that renders it.
    fn command(&self, selection: &str) -> String {
        let [template, output] = ["template", "output"].map(|name| self.home.path().join(name));
        fs::write(&template, format!("<{{% for i in {selection} %}}{{{{ i.id }}}}{{% endfor %}}>")).unwrap();
        format!("render {}={}", template.display(), output.display())
    }

    fn render(&self, selection: &str) -> String {
        printed(&self.registry.run(&(self.command(selection) + " --dry-run")))
    }
}

#[test]
fn templates_select_by_tag() {
    let setup = Setup::start();
    for (selection, expected) in [
        ("service('canary.web')", "<a>"),
        ("service('web', 'canary')", "<a>"),
        ("service('web', tag='2.1')", "<b>"),
        ("service('web') if 'canary' in i.tags", "<a>"),
        ("service('web') | selectattr('tags', 'contains', 'canary')", "<a>"),
        ("service('web') if i.labels.canary is defined", "<a>"),
        ("service('2.1.web')", "<b>"),
        ("service('admin.web')", "<c>"),
    ] {
        assert_eq!(setup.render(selection), expected, "{selection}");
    }
}

#[test]
fn mistaken_selections_are_explained() {
    let setup = Setup::start();
    for (selection, message) in [
        ("service('web.canary')", "finds no registered instance"),
        ("service('web') if i.labels.canary | default(false)", "counts as false"),
        ("service('web', tags='canary')", "unknown keyword argument"),
        ("service('web', tag=env('TENURE_UNSET'))", "undefined"),
        ("service('web', 'passing')", "the second argument is a tag"),
    ] {
        let printed = setup.render(selection);
        assert!(printed.contains(message), "{selection}: {printed}");
    }
}

#[test]
fn renderer_follows_a_changed_tag() {
    let setup = Setup::start();
    let output = setup.home.path().join("output");
    let _renderer = setup.registry.spawn(&setup.command("service('blue.web')"));
    until("nothing is selected", || fs::read(&output).is_ok_and(|text| text == b"<>"));

    setup.daemon.reload(&LIST.replace("canary", "blue"), "reloaded the file");
    until("the tag is followed", || fs::read(&output).is_ok_and(|text| text == b"<a>"));
}
