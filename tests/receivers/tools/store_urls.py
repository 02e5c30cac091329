"""Store URLs of the test databases, for programs that run in another process."""


def url_of(db):
    if not hasattr(db, "schema"):
        return db.url()
    server = db.server
    address = f"postgres:{server.password}@{server.host}:{server.port}"
    return f"postgresql://{address}/postgres?schema={db.schema}&options=-csearch_path%3D{db.schema}"
