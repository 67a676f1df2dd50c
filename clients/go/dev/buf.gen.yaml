version: v2
managed:
  enabled: true
  override:
    - file_option: go_package
      value: annulus.invalid/client/annulusv1
inputs:
  - directory: ../../../proto
    paths:
      - ../../../proto/annulus/v1/admin.proto
      - ../../../proto/annulus/v1/watch.proto
plugins:
  - local: [go, tool, protoc-gen-go]
    out: .
    opt: module=annulus.invalid/client
    include_imports: true
  - local: [go, tool, protoc-gen-go-grpc]
    out: .
    opt: module=annulus.invalid/client
    include_imports: true
