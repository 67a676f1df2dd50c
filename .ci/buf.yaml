version: v1
breaking:
  use: [FILE]
  # The last release sets neither option. Remove these exceptions once a release does.
  except: [FILE_SAME_GO_PACKAGE, FILE_SAME_JAVA_PACKAGE]
