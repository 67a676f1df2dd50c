version: v1
breaking:
  use: [FILE]
  # Version 0.1.0 sets neither option.
  except: [FILE_SAME_GO_PACKAGE, FILE_SAME_JAVA_PACKAGE]
