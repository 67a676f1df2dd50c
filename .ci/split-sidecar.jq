# Selects from a released sidecar's rustdoc JSON the items that the crate `annulus_$part` now defines.
# cargo-semver-checks does not follow re-exports of another crate. A test in stores/sidecar checks those paths.
.index as $index
| (.root | tostring) as $root
| def item: $index[tostring];
  def name: item | .name // .inner.use.name;
.index[$root].name = "annulus_" + $part
| .index[$root].inner.module.items |=
    if $part == "sidecar" then
        map(select(name | IN("middleware", "protocol", "Source") | not))
    else
        map(select(name | IN("protocol", "Source")), (select(name == "middleware") | item.inner.module.items[]))
    end
