//! Tests the selection of instances by tag in templates.

use std::fs;

use super::Registry;
use super::daemon::Daemon;
use crate::fixture::running::until;
use crate::fixture::single::printed;

const LIST: &str = "
- {service: web, id: a, port: 80, tags: [canary, admin]}
- {service: web, id: b, port: 81, version: '2.1', weight: 0}
- {service: admin.web, id: c, port: 82}";

#[test]
fn templates_select_by_tag_or_say_why_not() {
    let registry = Registry::start();
    let daemon = Daemon::start(&registry, LIST, "");
    registry.wait_for("admin.web", "routable", true);

    let home = tempfile::tempdir().unwrap();
    let [template, output] = ["template", "output"].map(|name| home.path().join(name));
    let command = |selection: &str| {
        fs::write(&template, format!("<{{% for i in {selection} %}}{{{{ i.id }}}}{{% endfor %}}>")).unwrap();
        format!("render {}={}", template.display(), output.display())
    };
    let render = |selection| printed(&registry.run(&(command(selection) + " --dry-run")));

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
        assert_eq!(render(selection), expected, "{selection}");
    }
    for (selection, message) in [
        ("service('web.canary')", "finds no registered instance"),
        ("service('web') if i.labels.canary | default(false)", "counts as false"),
        ("service('web', tags='canary')", "unknown keyword argument"),
        ("service('web', tag=env('TENURE_UNSET'))", "undefined"),
        ("service('web', 'passing')", "the second argument is a tag"),
    ] {
        assert!(render(selection).contains(message), "{selection}: {}", render(selection));
    }

    let _renderer = registry.spawn(&command("service('blue.web')"));
    until("nothing is selected", || fs::read(&output).is_ok_and(|text| text == b"<>"));
    daemon.reload(&LIST.replace("canary", "blue"), "reloaded the file");
    until("the tag is followed", || fs::read(&output).is_ok_and(|text| text == b"<a>"));
}
