# What buf checks of proto/: `make lint` runs buf lint and buf breaking.
version: v2
modules:
  - path: .
    includes: [proto]
lint:
  use: [STANDARD]
  except:
    # A package is named after its Go package, and response messages end in Reply.
    - PACKAGE_DIRECTORY_MATCH
    - PACKAGE_VERSION_SUFFIX
    - RPC_REQUEST_RESPONSE_UNIQUE
    - RPC_REQUEST_STANDARD_NAME
    - RPC_RESPONSE_STANDARD_NAME
    - SERVICE_SUFFIX
breaking:
  ignore: [proto/unpack] # fast start is experimental
  use: # what is on the wire may only grow
    - WIRE
    - ENUM_VALUE_NO_DELETE
    - FIELD_NO_DELETE
    - MESSAGE_NO_DELETE
    - RPC_NO_DELETE
    - SERVICE_NO_DELETE
