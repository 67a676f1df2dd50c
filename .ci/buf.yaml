version: v1
breaking:
  # A field may become optional, which changes neither its encoding nor its JSON.
  use: [FILE, FIELD_WIRE_JSON_COMPATIBLE_CARDINALITY]
  except: [FIELD_SAME_CARDINALITY]
