def credit(store, grant, job_id, account, amount):
    folder = store.claim_folder(grant.lock_name, grant)
    balance = int(folder.read("balance") or 0)
    if folder.read(f"finished-{job_id}") is not None:
        return balance
    balance += amount  # do slow work here
    with folder.batch() as files:
        files.write("balance", str(balance).encode())
        files.write(f"finished-{job_id}", b"")
    return balance
