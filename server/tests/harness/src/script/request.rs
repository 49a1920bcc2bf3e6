//! Translates the arguments of a script into protobuf messages. Everything that a client could send
//! can be expressed, including unknown enum numbers.

use std::error::Error;

use bytes::Bytes;
use tenure_proto::etcdserverpb::compare::TargetUnion;
use tenure_proto::etcdserverpb::watch_request::RequestUnion;
use tenure_proto::etcdserverpb::{
    AlarmRequest, CompactionRequest, Compare, DeleteRangeRequest, PutRequest, RangeRequest,
    WatchCancelRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest,
};
use tenure_proto::range::prefix_end;

use super::args::{Args, choice};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

const TARGETS: [&str; 5] = ["version", "create", "mod", "value", "lease"];

pub fn put(args: &mut Args) -> Result<PutRequest> {
    Ok(PutRequest {
        key: args.bytes()?,
        value: args.bytes()?,
        lease: args.named_number("lease")?,
        prev_kv: args.flag("prev"),
        ignore_value: args.flag("ignore_value"),
        ignore_lease: args.flag("ignore_lease"),
    })
}

pub fn range(args: &mut Args) -> Result<RangeRequest> {
    let key = args.bytes()?;
    Ok(RangeRequest {
        range_end: range_end(args, &key)?,
        key,
        limit: args.named_number("limit")?,
        revision: args.named_number("rev")?,
        sort_order: args.named_choice("order", &["none", "ascend", "descend"])?,
        sort_target: args.named_choice("sort", &["key", "version", "create", "mod", "value"])?,
        serializable: args.flag("serializable"),
        keys_only: args.flag("keys_only"),
        count_only: args.flag("count_only"),
        min_mod_revision: args.named_number("min_mod")?,
        max_mod_revision: args.named_number("max_mod")?,
        min_create_revision: args.named_number("min_create")?,
        max_create_revision: args.named_number("max_create")?,
    })
}

pub fn delete_range(args: &mut Args) -> Result<DeleteRangeRequest> {
    let key = args.bytes()?;
    Ok(DeleteRangeRequest { range_end: range_end(args, &key)?, key, prev_kv: args.flag("prev") })
}

pub fn compare(args: &mut Args) -> Result<Compare> {
    let target = choice(&args.string()?, &TARGETS)?;
    let key = args.bytes()?;
    let result = choice(&args.string()?, &["eq", "gt", "lt", "ne"])?;
    let operand = match target {
        0 => TargetUnion::Version(args.number()?),
        1 => TargetUnion::CreateRevision(args.number()?),
        2 => TargetUnion::ModRevision(args.number()?),
        4 => TargetUnion::Lease(args.number()?),
        _ => TargetUnion::Value(args.bytes()?),
    };

    Ok(Compare {
        range_end: range_end(args, &key)?,
        key,
        target,
        result,
        target_union: (!args.flag("unsaid")).then_some(operand),
    })
}

pub fn compact(args: &mut Args) -> Result<CompactionRequest> {
    Ok(CompactionRequest { revision: args.number()?, physical: args.flag("physical") })
}

pub fn alarm(args: &mut Args) -> Result<AlarmRequest> {
    Ok(AlarmRequest {
        action: choice(&args.string()?, &["get", "raise", "clear"])?,
        member_id: u64::try_from(args.named_number("member")?)?,
        alarm: args.named_choice("kind", &["none", "nospace", "corrupt"])?,
    })
}

pub fn watch(args: &mut Args) -> Result<WatchRequest> {
    let key = args.bytes()?;
    let filters = [("no_put", 0), ("no_delete", 1)];
    let filters = filters.into_iter().filter(|(name, _)| args.flag(name)).map(|(_, filter)| filter);
    let filters = filters.collect();

    Ok(watch_request(RequestUnion::CreateRequest(WatchCreateRequest {
        range_end: range_end(args, &key)?,
        key,
        start_revision: args.named_number("from")?,
        progress_notify: args.flag("progress"),
        filters,
        prev_kv: args.flag("prev"),
        watch_id: args.named_number("id")?,
        fragment: args.flag("fragment"),
    })))
}

pub fn cancel(watch_id: i64) -> WatchRequest {
    watch_request(RequestUnion::CancelRequest(WatchCancelRequest { watch_id }))
}

pub fn progress() -> WatchRequest {
    watch_request(RequestUnion::ProgressRequest(WatchProgressRequest {}))
}

fn watch_request(request: RequestUnion) -> WatchRequest {
    WatchRequest { request_union: Some(request) }
}

fn range_end(args: &mut Args, key: &[u8]) -> Result<Bytes> {
    let end = args.named_bytes("end")?;
    Ok(match (args.flag("prefix"), args.flag("onwards")) {
        (true, _) => prefix_end(key).into(),
        (_, true) => Bytes::from_static(&[0]),
        (false, false) => end.unwrap_or_default(),
    })
}
